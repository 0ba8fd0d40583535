"""Tests that unsupported types of parallelism are rejected based on their configuration."""

from unittest.mock import Mock

import pytest
from accelerate import ParallelismConfig
from torch import nn

from hf_diloco.errors import UnsupportedError
from hf_diloco.learner.model.parallelism import check_loop_parallelism, check_parallelism

pytestmark = pytest.mark.fast


@pytest.fixture
def configure(monkeypatch):
    def set_sizes(**sizes):
        state = Mock(parallelism_config=ParallelismConfig(**sizes))
        monkeypatch.setattr("hf_diloco.learner.model.parallelism.is_initialized", lambda: True)
        monkeypatch.setattr("hf_diloco.learner.model.parallelism.AcceleratorState", lambda: state)

    return set_sizes


def test_sequence_parallelism_is_rejected_in_an_accelerate_loop(configure):
    configure(sp_size=2)
    with pytest.raises(UnsupportedError, match=r"Sequence parallelism \(sp_size=2\).*Use Trainer"):
        check_loop_parallelism()


def test_tensor_parallelism_requires_dtensors(configure):
    configure(tp_size=2)
    model = nn.Linear(2, 2)
    with pytest.raises(UnsupportedError, match=r"tp_size=2.*not DTensors.*Upgrade Transformers"):
        check_parallelism(model, dict(model.named_parameters()), Mock())
