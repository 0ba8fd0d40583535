"""Tests that unedited scripts train on learners that share a GPU and divide the batch, over RPC."""

import sys
from pathlib import Path

import pretrain
import pytest
import torch
from peft import PeftModel
from pretrain import BATCH_SIZE
from safetensors.torch import load_file
from support.children import Process
from transformers import AutoModelForCausalLM

from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.tape import read_tape

pytestmark = pytest.mark.distributed

FSDP2 = Path(__file__).parents[2] / "examples" / "configs" / "fsdp2.yaml"
NUM_STEPS = 60


@torch.no_grad()
def held_out_loss(model):
    rows = pretrain.make_rows(100)
    return model(input_ids=rows, labels=rows).loss.item()


def check_recipe(directory, arguments, options="", num_learners=2):
    """Train with `hf-diloco launch`, check the model and the division of the batch, and return the tape."""
    launch = f"-m hf_diloco.cli.main launch --num-learners {num_learners} --run-dir run {options}"
    recipe = f"--max_steps {NUM_STEPS} --per_device_train_batch_size {BATCH_SIZE} --learning_rate 5e-3"
    output = "--output_dir out --save_strategy no --logging_steps 1 --report_to none"
    command = [sys.executable, *launch.split(), pretrain.__file__, *f"{recipe} {output} {arguments}".split()]
    process = Process(command, directory / "launch.log", directory=directory, forks=True)
    assert process.wait(800) == 0, process.tail()

    run = RunDirectory(directory / "run", create=False)
    assert "trained on cuda" in (run.logs / "learner-0.log").read_text()
    assert run.read_status()["recipe_step"] == pytest.approx(NUM_STEPS, abs=2)
    (weights,) = run.model.glob("*.safetensors")
    torch.testing.assert_close(load_file(directory / "out" / weights.name), load_file(weights), rtol=0, atol=0)
    if "--lora" in arguments:
        model = PeftModel.from_pretrained(pretrain.make_model(), run.model, torch_device="cpu")
    else:
        model = AutoModelForCausalLM.from_pretrained(run.model)
    assert held_out_loss(model) < held_out_loss(pretrain.make_model()) / 4

    tape = list(read_tape(run.tape))
    updates = [update for event in tape if event["kind"] == "round" for update in event["participants"]]
    assert min(update["examples"] / update["steps"] for update in updates) < BATCH_SIZE
    assert not [event for event in tape if event["kind"] == "refusal"]
    return tape


@pytest.mark.parametrize("arguments", ["--fp16", "--bf16 --lora"], ids=["fp16", "lora"])
def test_two_learners_train_a_recipe(tmp_path, arguments):
    check_recipe(tmp_path, arguments)


def test_learners_with_fsdp2_on_one_rank_train_a_recipe(tmp_path):
    check_recipe(tmp_path, "--bf16", f"--accelerate-config {FSDP2} --nproc-per-learner 1")


def test_four_learners_pretrain_through_a_kill(tmp_path):
    tape = check_recipe(tmp_path, "--bf16 --kills_learner", "--restart", num_learners=4)
    assert (tmp_path / "killed").exists()
    assert any(event["kind"] == "round" and event.get("damping") for event in tape), "no merge was whitened"
