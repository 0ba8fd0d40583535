"""Tests for fine-tuning a Hub model on a GPU with `hf-diloco launch` while one of two learners is killed."""

import contextlib
import subprocess
import sys

import finetune
import psutil
import pytest
import torch
from support.children import Process, wait_until
from support.hub_models import download_model
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.tape import read_tape

pytestmark = pytest.mark.distributed

DEADLINE_SECONDS = 800


def learner_processes(launch, learner_id):
    found = []
    for child in psutil.Process(launch.pid).children(recursive=True):
        with contextlib.suppress(psutil.Error):
            if child.environ().get("HF_DILOCO_LEARNER_ID") == str(learner_id) and child.name() != "hfd-guard":
                found.append(child)
    return found


def accuracy(path):
    texts, labels = zip(*finetune.examples(), strict=True)
    inputs = AutoTokenizer.from_pretrained(path)(list(texts), padding=True, return_tensors="pt")
    with torch.no_grad():
        logits = AutoModelForSequenceClassification.from_pretrained(path)(**inputs).logits
    return logits.argmax(1).eq(torch.tensor(labels)).float().mean().item()


def test_all_tokens_are_accounted_for_after_kill(tmp_path):
    options = "--num-learners 2 --run-dir run --num-fragments 3 --sync-every 3 --min-quorum 1"
    training = "--output_dir out --max_steps 16 --per_device_train_batch_size 4 --learning_rate 3e-4 --save_strategy no"
    command = [sys.executable, "-m", "hf_diloco.cli.main", "launch", *options.split(), finetune.__file__]
    try:
        download_model(finetune.NAME)
    except subprocess.CalledProcessError:
        pytest.skip("needs the Hub")
    launch = Process([*command, *training.split()], tmp_path / "launch.log", directory=tmp_path, forks=True)
    directory = RunDirectory(tmp_path / "run", create=True)

    def merged():
        rounds = [line for line in read_tape(directory.tape) if line["kind"] == "round"]
        return [update for line in rounds for update in line["participants"]]

    def has_merged():
        assert launch.running(), launch.tail()
        return directory.tape.exists() and any(update["learner_id"] == 1 for update in merged())

    wait_until(has_merged, "a merge of learner 1", DEADLINE_SECONDS)
    victim = learner_processes(launch, 1)
    for process in victim:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()
    assert victim
    launch.wait(DEADLINE_SECONDS)

    status = directory.read_status()
    assert status["state"] == "finished", launch.tail()
    assert "trained on cuda" in (directory.logs / "learner-0.log").read_text()
    assert "trained on" not in (directory.logs / "learner-1.log").read_text()
    for account in status["learners"]:
        trained, lost = account["tokens_trained"], account["tokens_lost"]
        on_tape = sum(update["tokens"] for update in merged() if update["learner_id"] == account["learner_id"]) / 3
        print(f"learner {account['learner_id']}: {trained} tokens trained, {on_tape:.0f} merged, {lost} lost")
        assert account["tokens_merged"] == pytest.approx(on_tape, abs=1)
        assert on_tape + lost == pytest.approx(trained, abs=1)
        assert lost == 0 or account["learner_id"] == 1
    score = accuracy(directory.model)
    print(f"accuracy: {score:.2f}")
    assert score > 0.8
