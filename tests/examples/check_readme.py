"""Runs the README's first example as printed, on two learners with two ranks each, and checks every line of output.

Run it with `make test-extra SUITE=tutorials`.
"""

import json
import os
import re
import shutil
import sys
from fnmatch import fnmatchcase
from pathlib import Path

import pytest
from documented import assert_same_weights, first_block, first_command
from support.children import Process, wait_until

pytestmark = pytest.mark.examples

README = "README.md"
SETUP = """
import time
import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments, set_seed

set_seed(0)
config = LlamaConfig(vocab_size=64, hidden_size=16, intermediate_size=16, num_hidden_layers=1, num_attention_heads=2)
model = LlamaForCausalLM(config)
# Real steps take longer than their merges.
model.register_forward_pre_hook(lambda *_: time.sleep(0.25))
dataset = [{"input_ids": row, "labels": row} for row in torch.randint(32, (640, 8))]
args = TrainingArguments(
    "out", use_cpu=True, num_train_epochs=1, per_device_train_batch_size=4, gradient_accumulation_steps=2,
    learning_rate=1e-3, logging_steps=10, ddp_find_unused_parameters=False,
)
"""
# `accelerate config` writes such a file. This type also starts several ranks on a CPU.
ACCELERATE_CONFIG = """
compute_environment: LOCAL_MACHINE
distributed_type: MULTI_GPU
num_processes: 2
main_process_port: 0
"""
# So short a run could otherwise end before the second learner has started, and a busy machine could lose one.
PATIENT = "--expected-learners 2 --start-timeout-seconds 800 --heartbeat-timeout-seconds 120"

START_WAIT = r"\[learner [01]\] waiting for .* \(\d+ s so far\)"
SYNCER_OUTPUT = """
Algorithm: default merge and outer optimizer; wire format auto, interval auto.
Starting the syncer...
The syncer at * accepts local connections only. Use --listen 0.0.0.0:29600 for other machines.
If your script has DiLoCoCallback or DiLoCoPlugin, start each learner with:
  HF_DILOCO_SYNCER=127.0.0.1:* HF_DILOCO_TOKEN_FILE=*runs/a/token accelerate launch train.py
For an unedited script, or to restart a learner when it fails, use:
  hf-diloco join 127.0.0.1:* --token-file *runs/a/token train.py
One step of the recipe has 16 examples (--recipe-batch-size).
finished · step 40 of 40 · * merges, the last from learner*
  damping: * of * merges whitened
  network: * received, * sent
  learner 0: finished, loss *, * tokens merged, lr *
  learner 1: finished, loss *, * tokens merged, lr *
  data: 640 examples trained (1.00 epochs), * repeated, 0 unread; shared by learners 0, 1
  measured: no accidental repeats in * sampled examples
The run has finished after *: step 40 of 40
Trained on * tokens in 640 examples; last training loss *
Learner 0 spent * from joining to its first step, * training and * finishing
Learner 1 spent * from joining to its first step, * training and * finishing
Merged work of learners 0, 1: *%, *%
Time of 2 machines: *% merged, 0% lost, *% absent, *% starting or waiting
Damping: * of * merges whitened
* merges, mean participants *, total traffic *B
To free *, delete the checkpoints: rm -r -- runs/a/checkpoints*
That keeps the model and the report, but the run can no longer be extended, rolled back or branched.
The global model is in *runs/a/model
"""
# The clock decides which moments of the run the status shows. Each has a headline and indented details.
PERIODIC_STATUS = r"(?m)^(?!finished|stalled)\S.* · .*\n(  .*\n)*"


def start(command, host):
    """Run a command in a shell, in the directory of a machine that has the README's script."""
    config = host / "cache/accelerate/default_config.yaml"
    config.parent.mkdir(parents=True)
    config.write_text(ACCELERATE_CONFIG)
    snippet = [line[1:] for line in first_block(README, "Trainer(").splitlines()]
    (host / "train.py").write_text("\n".join([SETUP, *snippet, "trainer.save_model()"]))
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environment = {"PATH": path, "HF_HOME": str(host / "cache"), "COLUMNS": "400"}
    return Process(["bash", "-c", command], host / "console.log", environment, directory=host)


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    """Train alone and then on two learners. Return the parent of the machines' directories."""
    root = tmp_path_factory.mktemp("readme")
    status = root / "syncer/runs/a/status.json"
    processes = [start("accelerate launch train.py", root / "alone")]
    try:
        assert processes[0].wait(800) == 0, processes[0].tail()
        command = first_command(README, "hf-diloco syncer").replace("0.0.0.0:29600", "127.0.0.1:0")
        command = command.strip().removesuffix(" train.py")  # These learners have their own launcher and script.
        processes.append(start(f"{command} {PATIENT}", root / "syncer"))
        address = wait_until(lambda: status.exists() and json.loads(status.read_text())["address"], "the syncer")
        for host in (root / "first", root / "second"):
            host.mkdir()
            shutil.copy(status.with_name("token"), host)
            processes.append(start(first_command(README, "accelerate launch").replace("HOST:29600", address), host))
        for process in reversed(processes):
            assert process.wait(800) == 0, process.tail()
    finally:
        for process in processes:
            process.kill()
    return root


def test_learners_share_the_data_and_save_one_model(hosts):
    run_dir = hosts / "syncer/runs/a"
    (coverage,) = json.loads((run_dir / "status.json").read_text())["coverage"]
    assert (coverage["num_trained"], coverage["learner_ids"]) == (640, [0, 1])
    for name in ("first", "second"):
        assert_same_weights(hosts / name / "out", run_dir / "model")
    assert sorted(path.name for path in hosts.glob("*/out/learner-*")) == ["learner-0", "learner-1"]


def console_lines(host):
    """Return what remains on a terminal, without empty lines."""
    rows = (host / "console.log").read_bytes().decode().replace("\x1b[A", "").split("\n")
    visible = (row.rstrip().rpartition("\r")[2].rstrip() for row in rows)
    return [line for line in visible if line]


def form_of(line):
    """Remove what depends on timing from a line: its numbers, and the state of a progress bar."""
    return re.sub(r"\d[\d.]*(e[+-]\d+)?", "N", re.sub(r" *\d+%\|.*\]", "BAR", line))


@pytest.mark.parametrize("name", ["first", "second"])
def test_learner_adds_only_its_join_and_its_division_to_plain_training(hosts, name):
    lines = console_lines(hosts / name)
    plain = set(map(form_of, console_lines(hosts / "alone")))
    # A learner reports a wait every ten seconds, and may have to wait for the other one to start.
    added = [line for line in lines if form_of(line) not in plain and not re.fullmatch(START_WAIT, line)]
    assert len(added) == 2, added
    assert re.fullmatch(r"\[learner [01]\] joined the run at 127\.0\.0\.1:\d+ \(transport: rpc, ranks: 2\)", added[0])
    assert re.fullmatch(r"\[learner [01]\] divides the script's gradient accumulation of 2 batches\.", added[1])
    assert plain <= set(map(form_of, lines))
    bars = [line for line in lines if form_of(line) == "BAR"]
    assert re.match(r"100%\|.*\| 40/40 ", bars[-1])


def test_syncer_prints_its_instructions_and_a_summary_without_warnings(hosts):
    # DeepSpeed prints a line when it is imported, if it is installed.
    lines = [line for line in console_lines(hosts / "syncer") if "real_accelerator.py" not in line]
    expected = SYNCER_OUTPUT.strip().splitlines()
    fixed = re.sub(PERIODIC_STATUS, "", "\n".join(lines)).splitlines()
    assert len(fixed) == len(expected), "\n".join(fixed)
    assert [line for line, pattern in zip(fixed, expected, strict=True) if not fnmatchcase(line, pattern)] == []
