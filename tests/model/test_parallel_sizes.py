"""Tests that unsupported types of parallelism are rejected based on their configuration."""

from unittest.mock import Mock

import pytest
from accelerate import ParallelismConfig
from torch import nn

from hf_diloco.errors import UnsupportedError
from hf_diloco.model.parallelism import check_parallel_sizes, check_parallelism

pytestmark = pytest.mark.fast


@pytest.fixture
def configure(monkeypatch):
    def set_sizes(**sizes):
        state = Mock(parallelism_config=ParallelismConfig(**sizes))
        monkeypatch.setattr("hf_diloco.model.parallelism.is_initialized", lambda: True)
        monkeypatch.setattr("hf_diloco.model.parallelism.AcceleratorState", lambda: state)

    return set_sizes


@pytest.mark.parametrize(("setting", "kind"), [("cp_size", "Context"), ("sp_size", "Sequence")])
def test_parallelism_that_splits_sequences_is_rejected(configure, setting, kind):
    configure(**{setting: 2})
    with pytest.raises(UnsupportedError, match=rf"{kind} parallelism \({setting}=2\).*use DDP, FSDP2"):
        check_parallel_sizes(nn.Linear(2, 2))


def test_tensor_parallelism_requires_dtensors(configure):
    configure(tp_size=2)
    model = nn.Linear(2, 2)
    with pytest.raises(UnsupportedError, match=r"tp_size=2.*not DTensors.*Upgrade Transformers"):
        check_parallelism(model, dict(model.named_parameters()), Mock())
