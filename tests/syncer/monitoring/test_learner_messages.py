"""Tests for showing the warnings in learners' logs on the terminal."""

import os
import subprocess
import sys
import time

import pytest

from hf_diloco.processes.target import RUNNER
from hf_diloco.syncer.monitoring.learner_messages import LearnerMessages

SCRIPT = """
import logging, sys, warnings
from hf_diloco.errors import DiLoCoWarning
print("50%|## | 1/2", end="", file=sys.stderr)
logging.getLogger("hf_diloco.learner").warning("saved to %s", sys.argv[1])
logging.basicConfig(level="INFO", format="%(asctime)s %(message)s")
logging.getLogger("hf_diloco.learner").error("formatted by the script")
logging.getLogger("hf_diloco.learner").info("routine")
logging.getLogger("other").warning("from another library")
warnings.warn("local parameters", DiLoCoWarning)
"""


@pytest.mark.distributed
def test_warnings_of_a_script_are_found_in_its_log(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    messages = LearnerMessages()
    messages.follow(3, tmp_path / "log")
    with (tmp_path / "log").open("w") as log:
        command = [sys.executable, "-m", RUNNER, tmp_path / "train.py", "out-{learner_id}"]
        subprocess.run(command, stderr=log, env={**os.environ, "HF_DILOCO_LEARNER_ID": "3"}, check=True)
    texts = ("saved to out-3", "formatted by the script", "local parameters")
    assert list(messages.poll()) == [(f"Warning from learner 3: {text}", "yellow") for text in texts]


@pytest.mark.fast
def test_notices_are_shown_once_and_warnings_once_an_hour(tmp_path, monkeypatch):
    messages = LearnerMessages()
    for learner_id in (0, 1):
        messages.follow(learner_id, tmp_path / str(learner_id))

    def shown(now, learner_id, text):
        monkeypatch.setattr(time, "monotonic", lambda: now)
        with (tmp_path / str(learner_id)).open("a") as log:
            log.write(text)
        return [text for text, _ in messages.poll()]

    both = "hf-diloco: attached\nhf-diloco: warning: lost {} steps\n".format
    assert shown(0, 0, both(5)[:30]) == ["hf-diloco: attached"]
    assert shown(1, 0, both(5)[30:]) == ["Warning from learner 0: lost 5 steps"]
    assert shown(2, 1, both("1,200")) == []
    assert shown(4000, 1, both(7)) == ["Warning from learner 1: lost 7 steps"]
