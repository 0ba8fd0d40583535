"""Tests that a run keeps using its original digest of the frozen weights."""

import pytest
import torch
from trainers import make_model
from transformers import TrainerCallback

from hf_diloco.errors import LearnerRefusedError
from hf_diloco.model.parameters import ModelParameters

pytestmark = pytest.mark.fast


class Joined(Exception):
    pass


class StopAfterJoining(TrainerCallback):
    def on_step_begin(self, *args, **kwargs):
        raise Joined


def frozen_model(fill):
    model = make_model()
    model.lm_head.weight.requires_grad_(False).fill_(fill)
    return model


def test_legacy_digest_is_unchanged():
    frozen = torch.nn.Parameter(torch.arange(100_000).remainder(256).bfloat16().view(4, -1), requires_grad=False)
    model = torch.nn.ParameterList([torch.ones(1), frozen])
    assert ModelParameters(model).constants_digest(is_legacy=True) == "5bf483701b715ebb30a46be571c96d0b"  # of 0.2.0


@pytest.mark.parametrize("is_legacy", [False, True])
def test_mismatched_base_model_is_rejected(run, monkeypatch, is_legacy):
    run = run()
    run.thread.start()

    def join(learner_id, fill):
        run.trainer(learner_id, StopAfterJoining(), model=frozen_model(fill)).train()

    with monkeypatch.context() as patch:
        digest = ModelParameters.constants_digest
        patch.setattr(ModelParameters, "constants_digest", lambda self, **_: digest(self, is_legacy=is_legacy))
        with pytest.raises(Joined):
            join(0, 0.5)
    with pytest.raises(LearnerRefusedError, match="Load the same base model"):
        join(1, 0.25)
    with pytest.raises(Joined):
        join(2, 0.5)
