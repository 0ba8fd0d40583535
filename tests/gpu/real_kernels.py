"""Tests that need real CUDA kernels, which the emulator lacks. Only `make test-extra SUITE=gpu` collects this file."""

import pytest
from test_training import check_two_learners

pytestmark = [pytest.mark.fast, pytest.mark.usefixtures("one_device")]


@pytest.mark.parametrize("arguments", [{"torch_compile": True}, {"optim": "adamw_bnb_8bit"}], ids=["compile", "8bit"])
def test_two_learners_end_with_global_model(run, arguments):
    check_two_learners(run, {}, arguments)
