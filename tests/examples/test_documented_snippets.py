"""Runs the quickstart and the README's snippets as they are printed."""

import json
import re
import shlex
import sys
from pathlib import Path

import pytest
import torch
from children import Process
from safetensors.torch import load_file

pytestmark = [pytest.mark.examples, pytest.mark.long]

ROOT = Path(__file__).parents[2]
NUM_EXAMPLES, NUM_EPOCHS = 64, 3
SETUP = f"""
import json, os, pathlib, torch
from accelerate import Accelerator
from transformers import BertConfig, BertForSequenceClassification, Trainer, TrainingArguments

model = BertForSequenceClassification(
    BertConfig(vocab_size=64, hidden_size=8, num_hidden_layers=1, num_attention_heads=1, intermediate_size=8)
)
dataset = [dict(input_ids=torch.tensor([i, 1]), labels=i % 2) for i in range({NUM_EXAMPLES})]
seen = []
model.get_input_embeddings().register_forward_pre_hook(lambda _, inputs: seen.extend(inputs[0][:, 0].tolist()))
"""
LOOP_SETUPS = {
    "Trainer(": f"args = TrainingArguments('out', num_train_epochs={NUM_EPOCHS}, use_cpu=True)",
    "with DiLoCo(": """
accelerator = Accelerator(cpu=True)
loader = torch.utils.data.DataLoader(dataset, batch_size=8, shuffle=True)
optimizer = torch.optim.AdamW(model.parameters())
scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, 3 * len(loader))
""",
}
SAVE = """
result = pathlib.Path("result-" + os.environ["HF_DILOCO_LEARNER_ID"])
model.save_pretrained(result)
(result / "seen.json").write_text(json.dumps(seen))
"""


def first_block(page, containing):
    blocks = re.findall(r"^```\w*\n(.*?)^```", (ROOT / page).read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL)
    return next(block for block in blocks if containing in block)


def run(command, directory, environment=None):
    words = [sys.executable, "-m", "hf_diloco.cli.main", *shlex.split(command)[1:]]
    process = Process(words, directory / "launch.log", environment, directory=directory)
    assert process.wait(800) == 0, process.tail()


def assert_same_weights(first, second):
    torch.testing.assert_close(*(load_file(path / "model.safetensors") for path in (first, second)), rtol=0, atol=0)


def test_quickstart_trains_a_classifier(tmp_path, monkeypatch, hub_environment):
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    run(first_block("docs/quickstart.md", "hf-diloco launch"), tmp_path, hub_environment)
    monkeypatch.chdir(tmp_path)
    names = {}
    exec(first_block("docs/quickstart.md", "pipeline("), names)
    assert [prediction["label"] for prediction in names["predictions"]] == ["code", "comment"]
    assert_same_weights(tmp_path / "runs/classifier", tmp_path / "runs/quickstart/model")


@pytest.mark.parametrize("call", LOOP_SETUPS, ids=["trainer", "accelerate"])
def test_snippet_trains_all_epochs(tmp_path, call):
    snippet = [line[1:] for line in first_block("README.md", call).splitlines() if not line.startswith("-")]
    (tmp_path / "train.py").write_text("\n".join([SETUP, LOOP_SETUPS[call], *snippet, SAVE]))
    options = "--no-attach --heartbeat-timeout-seconds 120"  # a disconnected learner would repeat data
    run(f"hf-diloco launch --num-learners 2 --run-dir run {options} train.py", tmp_path)
    seen = []
    for result in (tmp_path / "result-0", tmp_path / "result-1"):
        assert_same_weights(result, tmp_path / "run/model")
        seen += json.loads((result / "seen.json").read_text())
    assert min(map(seen.count, range(NUM_EXAMPLES))) >= NUM_EPOCHS
    # On busy cores, a learner whose lease is late repeats some data. The run must report exactly that.
    (coverage,) = json.loads((tmp_path / "run/status.json").read_text())["coverage"]
    assert coverage["num_trained"] == NUM_EXAMPLES * NUM_EPOCHS == len(seen) - coverage["num_repeated"]
