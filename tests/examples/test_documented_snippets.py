"""Tests that run the code snippets from the README and the Accelerate page verbatim."""

import json
import re
import sys

import pytest
from distributed.processes import Run
from documented import assert_same_weights, first_block, run
from support.children import Process

from hf_diloco.processes.target import NOT_ATTACHABLE, RUNNER

pytestmark = [pytest.mark.examples, pytest.mark.long]

NUM_EXAMPLES, NUM_EPOCHS = 64, 3
SETUP = f"""
import json, os, pathlib, torch
from accelerate import Accelerator
from torch.optim.optimizer import register_optimizer_step_post_hook
from transformers import BertConfig, BertForSequenceClassification, Trainer, TrainingArguments

model = BertForSequenceClassification(
    BertConfig(vocab_size=64, hidden_size=8, num_hidden_layers=1, num_attention_heads=1, intermediate_size=8)
)
dataset = [dict(input_ids=torch.tensor([i, 1]), labels=i % 2) for i in range({NUM_EXAMPLES})]
seen, batches = [], []
embeddings = model.get_input_embeddings()
embeddings.register_forward_pre_hook(lambda _, inputs: batches.append(inputs[0][:, 0].tolist()))
register_optimizer_step_post_hook(lambda *_: seen.extend([] if embeddings.weight.grad is None else batches[-1]))
"""
TRAINER_SETUP = f"args = TrainingArguments('out', num_train_epochs={NUM_EPOCHS}, use_cpu=True)"
LOOP_SETUP = """
accelerator = Accelerator(cpu=True)
loader = torch.utils.data.DataLoader(dataset, batch_size=8, shuffle=True)
optimizer = torch.optim.AdamW(model.parameters())
scheduler = torch.optim.lr_scheduler.ConstantLR(optimizer, 1.0)
"""
RECIPE_SETUP = """
dataloader = torch.utils.data.DataLoader(dataset, batch_size=8, shuffle=True)
optimizer = torch.optim.AdamW(model.parameters())
compute_loss = lambda model, batch: model(**batch).loss
"""
LOOP_PAGE = "docs/accelerate.md"
SAVE = """
result = pathlib.Path("result-" + os.environ.get("TESTS_INDEX", os.environ["HF_DILOCO_LEARNER_ID"]))
model.save_pretrained(result)
(result / "seen.json").write_text(json.dumps(seen))
"""


def write_script(directory, setup, snippet, *, keeps=" +"):
    """Write train.py. If the snippet is a diff, keep only lines that start with a character in ``keeps``."""
    lines = snippet.splitlines()
    if snippet.startswith("+"):
        lines = [line[1:] for line in lines if line[0] in keeps]
    (directory / "train.py").write_text("\n".join([SETUP, setup, *lines, SAVE]))


def run_without_launcher(directory, *python_options, **environment):
    """Start a syncer and two learners that run train.py."""
    # A disconnected learner would repeat data. The direct transport starts no further interpreters.
    started = Run(directory, expected_learners=2, link_timeout_seconds=120, transport="direct")
    learners = []
    try:
        for index in range(2):
            variables = started.learner_environment(index) | environment | {"HF_DILOCO_TRANSPORT": "direct"}
            # The syncer assigns the ids.
            variables |= {"HF_DILOCO_LEARNER_ID": "", "TESTS_INDEX": str(index)}
            command = [sys.executable, *python_options, directory / "train.py"]
            learners.append(Process(command, directory / f"{index}.log", variables, directory=directory))
        for process in (*learners, started.syncer):
            assert process.wait() == 0, process.tail()
    finally:
        for process in (*learners, started.syncer):
            process.kill()


def assert_trained_all_epochs(directory):
    (status,) = directory.glob("run*/**/status.json")
    seen = []
    for result in (directory / "result-0", directory / "result-1"):
        assert_same_weights(result, status.with_name("model"))
        seen += json.loads((result / "seen.json").read_text())
    assert min(map(seen.count, range(NUM_EXAMPLES))) >= NUM_EPOCHS
    # Under CPU load, a late data assignment can cause duplicate examples. The run must report their exact number.
    (coverage,) = json.loads(status.read_text())["coverage"]
    assert coverage["num_trained"] == NUM_EXAMPLES * NUM_EPOCHS == len(seen) - coverage["num_repeated"]
    return status.parent


@pytest.mark.parametrize(
    ("page", "setup", "marker"),
    [
        ("README.md", TRAINER_SETUP, "Trainer("),
        (LOOP_PAGE, LOOP_SETUP, ".attach(accelerator)"),
        (LOOP_PAGE, LOOP_SETUP, "with DiLoCo("),
    ],
    ids=["callback", "one line", "context manager"],
)
def test_snippet_trains_all_epochs(tmp_path, page, setup, marker):
    write_script(tmp_path, setup, first_block(page, marker))
    run_without_launcher(tmp_path)
    assert_trained_all_epochs(tmp_path)


@pytest.mark.parametrize("marker", ["--epochs 3", "--accelerate-config job.yaml"])
def test_documented_command_trains_an_unmodified_loop(tmp_path, marker):
    write_script(tmp_path, LOOP_SETUP, first_block(LOOP_PAGE, ".attach(accelerator)"), keeps=" ")
    (tmp_path / "job.yaml").write_text(first_block(LOOP_PAGE, "diloco_config:"))
    command = first_block(LOOP_PAGE, marker).replace("launch", "launch --heartbeat-timeout-seconds 120")
    run(command, tmp_path, forks=True)
    settings = json.loads((assert_trained_all_epochs(tmp_path) / "config.json").read_text())
    assert settings["sync_every"] == (12 if "job.yaml" in marker else None)


def test_code_suggested_by_attach_error_works(tmp_path):
    write_script(tmp_path, RECIPE_SETUP, "compute_loss(model, next(iter(dataloader))).backward()\noptimizer.step()")
    command = [sys.executable, "-m", RUNNER, "train.py"]
    environment = {"HF_DILOCO_SYNCER": "127.0.0.1:1", "HF_DILOCO_LEARNER_ID": "0"}
    refused = Process(command, tmp_path / "refused.log", environment, directory=tmp_path)
    assert refused.wait() == NOT_ATTACHABLE, refused.tail()
    message = refused.tail().partition("cannot attach")[2]
    write_script(tmp_path, RECIPE_SETUP, "\n".join(re.findall(r"^    (.*)", message, re.MULTILINE)))
    run_without_launcher(tmp_path, "-m", RUNNER, HF_DILOCO_EPOCHS=re.search(r"--epochs (\d+)", message)[1])
    assert_trained_all_epochs(tmp_path)
