"""Tests that a run knows whether it began with untrained weights, and whitens its merges accordingly."""

import pytest
import torch
from torch import nn
from trainers import make_model
from transformers import AutoConfig, AutoModelForCausalLM

from hf_diloco.learner.origin import Origin
from hf_diloco.storage.saved_run import latest_run

pytestmark = pytest.mark.fast


def from_configuration(path):
    make_model(seed=7).save_pretrained(path)
    return AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(path))


def from_files(path):
    make_model().save_pretrained(path)
    return AutoModelForCausalLM.from_pretrained(path)


def loaded_by_hand(path):
    trained, model = make_model(), make_model()
    trained(torch.arange(8)[None], labels=torch.arange(8)[None]).loss.backward()
    torch.optim.AdamW(trained.parameters(), lr=1e-5).step()
    model.load_state_dict(trained.state_dict())
    return model


def frozen_with_new_head(path):
    model = loaded_by_hand(path).requires_grad_(False)
    model.lm_head = nn.Linear(16, 64, bias=False)
    model.model.norm = nn.RMSNorm(16)
    return model


@pytest.mark.parametrize(
    ("create", "is_from_scratch"),
    [
        (lambda path: make_model(), True),
        (from_configuration, True),
        (from_files, False),
        (loaded_by_hand, False),
        (frozen_with_new_head, False),
    ],
    ids=["new", "from a configuration", "from files", "loaded by hand", "a new head"],
)
def test_run_stores_where_its_weights_came_from(run, tmp_path, create, is_from_scratch):
    run = run()
    run.train(run.trainer(0, model=create(tmp_path / "base")))
    assert latest_run(run.directory).facts.is_from_scratch == is_from_scratch
    assert not any(line.get("damping") for line in run.lines("round")), "one learner equals plain training"


def test_fact_outlives_the_syncer_and_the_first_learner(run):
    first = run()
    first.train(first.trainer(0))
    second = run(may_extend=True, total_steps=12)
    second.train(second.trainer(0, model=loaded_by_hand(None)))
    assert latest_run(second.directory).step == 12
    assert latest_run(second.directory).facts.is_from_scratch


def test_model_without_normalization_layers_is_not_known_to_be_untrained():
    origin = Origin()
    for name, weight in nn.Linear(4, 4).named_parameters():
        origin.record_tensor(name, weight)
    assert not origin.is_untrained
    origin.record_tensor("norm.weight", torch.zeros(4))  # Gemma's scales start at zero.
    assert origin.is_untrained
