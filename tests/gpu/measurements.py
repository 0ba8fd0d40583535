"""Measures the figures of the report that `make test-extra SUITE=gpu` ends with.

To check this file at a small size without a GPU: python tests/cuda_emulator -m pytest tests/gpu/measurements.py
"""

import os
import sys

import finetune_lm
import pytest
import torch
from support.benchmark_runs import figures, run_benchmark
from support.children import Process
from support.hub_models import download_model
from transformers import AutoModelForCausalLM

pytestmark = pytest.mark.distributed

DEADLINE_SECONDS = 800
# With more devices, Trainer would use nn.DataParallel.
ONE_DEVICE = {"CUDA_VISIBLE_DEVICES": os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0]}


def test_overhead_per_step(tmp_path, record_property):
    is_emulated = finetune_lm.is_emulated()
    command = "callback_overhead.py --tiny --steps 3" if is_emulated else "callback_overhead.py"
    output = run_benchmark(command, tmp_path, environment=ONE_DEVICE, may_miss_target=True)
    size, num_merges = figures(output, r"# M parameters, \d+ steps, # merges")
    plain, step, callback = (figures(output, f"{row}: mean # ms")[0] for row in ("without", "step", "callback"))
    record_property(
        "Overhead per step",
        f"{step:.1f} ms against {plain:.1f} ms in plain training ({step / plain - 1:+.1%}), "
        f"with {callback:.2f} ms in the callback, for {size:g} M parameters",
    )
    assert num_merges > 0
    *shares, target = figures(output, r"share: mean #% 95th percentile #% \(at most #%")
    assert is_emulated or max(shares) <= target


@torch.no_grad()
def loss_of(model, blocks):
    model.cuda().eval()
    return torch.stack([model(batch, labels=batch).loss for batch in blocks.cuda().split(4)]).mean().item()


def test_loss_beside_plain_training(tmp_path, record_property):
    num_steps, batch_size = (6, 1) if finetune_lm.is_emulated() else (120, 4)

    def train(name, launcher, batch_size, environment):
        options = f"--output_dir {name} --max_steps {num_steps} --per_device_train_batch_size {batch_size}"
        command = [sys.executable, *launcher.split(), finetune_lm.__file__, *options.split(), "--save_strategy", "no"]
        process = Process(command, tmp_path / f"{name}.log", environment, directory=tmp_path, forks=bool(launcher))
        assert process.wait(DEADLINE_SECONDS) == 0, process.tail()
        return AutoModelForCausalLM.from_pretrained(tmp_path / name)

    download_model(finetune_lm.NAME)
    _, held_out = finetune_lm.load_blocks()
    model = finetune_lm.load_model()
    before = loss_of(model, held_out)
    plain = loss_of(train("plain", "", 2 * batch_size, ONE_DEVICE), held_out)
    launcher = "-m hf_diloco.cli.main launch --num-learners 2 --gpus-per-learner 1 --run-dir run"
    ours = loss_of(train("learners", launcher, batch_size, {}), held_out)
    record_property(
        "Held-out loss",
        f"{ours:.3f} with two learners against {plain:.3f} in plain training on their combined batch, "
        f"from {before:.3f} ({finetune_lm.NAME}, depth {model.config.num_hidden_layers}, {num_steps} steps)",
    )
    assert before - ours > (before - plain) / 2 > 0
