"""Runs examples/pretrain_stream.py on real text, with a corrupt file, a killed learner and a late one."""

import json
import runpy
import sys
from collections import Counter
from pathlib import Path

import pytest
from support.children import Process, wait_until
from tokenizers import ByteLevelBPETokenizer
from transformers import PreTrainedTokenizerFast

pytestmark = [pytest.mark.examples, pytest.mark.long]

EXAMPLES = Path(__file__).parents[2] / "examples"
CLI = [sys.executable, "-m", "hf_diloco.cli.main"]
BATCH, BLOCK, KILLED_AT, SYNC_EVERY = 16, 64, 30, 12
MAX_ROW_CHARACTERS = 16
# Runs the unedited example, and writes down every block that reaches the model.
OBSERVER = f"""
import os, pathlib, runpy, signal, time
from transformers import Trainer

learner_id, original, num_steps = os.environ["HF_DILOCO_LEARNER_ID"], Trainer.training_step, 0

def training_step(self, model, inputs, *args, **kwargs):
    global num_steps
    num_steps += 1
    if learner_id == "1" and os.path.exists("killed"):
        pathlib.Path("restarted").touch()
    elif learner_id == "1" and num_steps > {KILLED_AT}:
        pathlib.Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    if learner_id == "2":
        pathlib.Path("joined").touch()
    while num_steps > 2 * {KILLED_AT} and not (os.path.exists("joined") and os.path.exists("restarted")):
        time.sleep(0.05)
    with open(learner_id + ".blocks", "a") as blocks:
        blocks.writelines(f"{{block}}\\n" for block in inputs["input_ids"].tolist())
    return original(self, model, inputs, *args, **kwargs)

Trainer.training_step = training_step
runpy.run_path({str(EXAMPLES / "pretrain_stream.py")!r}, run_name="__main__")
"""


def shorten_rows(file):
    """Truncate the rows of a file and return them. Two epochs could pack a few long rows into equal blocks."""
    rows = [json.loads(line)["text"].strip()[:MAX_ROW_CHARACTERS] for line in file.read_text().splitlines()]
    file.write_text("".join(json.dumps({"text": row}) + "\n" for row in rows))
    return rows


def test_example_pretrains_through_failures(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["make_corpus.py", str(tmp_path / "corpus"), "--num_lines", "1"])
    runpy.run_path(str(EXAMPLES / "make_corpus.py"), run_name="__main__")
    files = sorted((tmp_path / "corpus" / "train").iterdir())
    texts = {file: shorten_rows(file) for file in files}
    shorten_rows(tmp_path / "corpus" / "validation" / "000.jsonl")
    corrupt = files[77]
    corrupt.write_bytes(corrupt.read_bytes()[:300] + bytes(100))
    bpe = ByteLevelBPETokenizer()
    bpe.train_from_iterator(texts.values(), vocab_size=1024, special_tokens=["</s>"], show_progress=False)
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=bpe._tokenizer, eos_token="</s>")
    tokenizer.save_pretrained(tmp_path / "tokenizer")
    del texts[corrupt]
    epoch_size = sum(sum(len(row) + 1 for row in tokenizer(rows)["input_ids"]) // BLOCK for rows in texts.values())

    (tmp_path / "observed.py").write_text(OBSERVER)
    script = ["observed.py", "--dataset_name", "corpus", "--tokenizer_name", "tokenizer", "--hidden_size", 32]
    script += ["--num_layers", 1, "--block_size", BLOCK, "--per_device_train_batch_size", BATCH]
    script += ["--max_steps", epoch_size // BATCH + 3 * KILLED_AT, "--disable_tqdm", "true"]  # an epoch even alone
    run, environment = tmp_path / "run", {"HF_DILOCO_TRANSPORT": "direct", "HF_HOME": str(tmp_path / "hf")}

    def start(*words):
        return Process([*CLI, *words], tmp_path / f"{words[0]}.log", environment, directory=tmp_path, forks=True)

    options = ["--num-learners", 2, "--run-dir", run, "--restart", "--heartbeat-timeout-seconds", 120]
    launch = start("launch", *options, "--sync-every", SYNC_EVERY, *script)
    processes = [launch]
    try:
        wait_until(lambda: (tmp_path / "killed").exists() or not launch.running(), "the kill")
        assert launch.running(), launch.tail()
        address = json.loads((run / "status.json").read_text())["address"]
        processes.append(start("join", address, "--token-file", run / "token", "--learner-id", 2, *script))
        assert processes[1].wait() == 0, processes[1].tail()
        assert launch.wait() == 0, launch.tail()
    finally:
        for process in processes:
            process.kill()

    status = json.loads((run / "status.json").read_text())
    assert status["state"] == "finished", launch.tail()
    assert str(corrupt) in launch.log.read_text()
    (coverage,) = status["coverage"]
    assert (coverage["learner_ids"], coverage["num_skipped_files"], coverage["is_known"]) == ([0, 1, 2], 1, True)
    # Each epoch packs its files in a new order, so equal blocks are repeats.
    seen = Counter(block for path in tmp_path.glob("*.blocks") for block in path.read_text().splitlines())
    print(coverage, len(seen), seen.total(), epoch_size)
    assert len(seen) >= epoch_size
    assert 0 <= len(seen) - coverage["num_trained"] <= 2 * SYNC_EVERY * BATCH  # the run may end before a last merge
    assert coverage["num_repeated"] <= seen.total() - len(seen) <= coverage["num_repeated"] + KILLED_AT * BATCH
    (results,) = (path for path in tmp_path.glob("pretrain-stream/**/eval_results.json") if path.parent.name[-1] == "m")
    assert json.loads(results.read_text())["eval_loss"] < 6  # the initial loss is 6.9
