"""Tests for running examples/train_accelerate.py standalone and with two learners."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from support.children import Process

from hf_diloco.storage.tape import read_tape

pytestmark = pytest.mark.examples

SCRIPT = Path(__file__).parents[2] / "examples" / "train_accelerate.py"
SHORT = ("--max_text_mb", "0.2", "--warmup_steps", "2", "--logging_steps", "5", "--max_eval_blocks", "32")


def run(tmp_path, *command):
    clean = {name: value for name, value in os.environ.items() if not name.startswith("HF_DILOCO_")}
    environment = {**clean, "OMP_NUM_THREADS": "1", "HF_HOME": str(tmp_path / "hf"), "HF_HUB_OFFLINE": "1"}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-5000:] + done.stderr[-5000:]
    return done.stdout


@pytest.mark.long
@pytest.mark.extended
def test_example_trains_without_a_syncer(tmp_path):
    command = (sys.executable, "-W", "error::UserWarning", str(SCRIPT), "--output_dir", "out", *SHORT)
    printed = run(tmp_path, *command, "--max_steps", "20", "--gradient_accumulation_steps", "2")
    assert printed.count("'learning_rate'") == 4
    results = json.loads((tmp_path / "out" / "all_results.json").read_text())
    assert results.keys() == {"eval_loss", "perplexity"}
    assert results["eval_loss"] < 4.8  # the initial loss is 5.5
    assert (tmp_path / "out" / "model.safetensors").is_file()


@pytest.mark.long
def test_example_trains_with_two_learners(tmp_path):
    command = (sys.executable, "-m", "hf_diloco.cli.main", "launch", "--num-learners", "2", "--run-dir", "run")
    settings = ("--num-fragments", "6", "--sync-every", "6", "--no-attach")
    script = (SCRIPT, "--output_dir", "out", *SHORT, "--max_steps", "60")
    process = Process([*command, *settings, *script], tmp_path / "log", directory=tmp_path, forks=True)
    assert process.wait() == 0, process.tail()
    assert re.search(r"has finished .*step (59|60) of 60", process.log.read_text())
    model = load_file(tmp_path / "run" / "model" / "model.safetensors")
    torch.testing.assert_close(load_file(tmp_path / "out" / "model.safetensors"), model, rtol=0, atol=0)
    for learner in json.loads((tmp_path / "run" / "status.json").read_text())["learners"]:
        assert learner["tokens_merged"] == pytest.approx(learner["tokens_trained"], rel=1e-3)
        assert learner["tokens_merged"] > 0
    assert (tmp_path / "run" / "model" / "tokenizer.json").is_file()
    rounds = [line for line in read_tape(tmp_path / "run" / "tape.jsonl") if line["kind"] == "round"]
    assert any(len(line["participants"]) == 2 for line in rounds)
