"""Tests that need real CUDA kernels, which the emulator lacks. Only `make test-extra SUITE=gpu` collects this file."""

import pytest
from test_shared_gpu import check_recipe
from test_training import check_two_learners


@pytest.mark.distributed
@pytest.mark.parametrize("mode", ["default", "reduce-overhead"], ids=["without graphs", "with CUDA graphs"])
def test_compiled_learners_train_a_recipe(tmp_path, mode):
    check_recipe(tmp_path, f"--bf16 --torch_compile --torch_compile_mode {mode}")


@pytest.mark.fast
@pytest.mark.usefixtures("one_device")
def test_two_learners_with_8_bit_adam_end_with_global_model(run):
    pytest.importorskip("bitsandbytes")
    check_two_learners(run, {}, {"optim": "adamw_bnb_8bit"})
