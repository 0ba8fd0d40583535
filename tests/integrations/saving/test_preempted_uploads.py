"""Tests for a preempted Trainer whose link cannot carry its updates before the checkpoint is due."""

import os
import signal
import threading

import pytest
from support.children import DEADLINE_SECONDS, wait_until
from support.in_process import InProcessHub, InProcessLearnerLink
from trainers import make_trainer, plugin
from transformers import TrainerCallback

from hf_diloco import DiLoCoCallback, SyncerConfig
from hf_diloco.learner.notice import Notice
from hf_diloco.protocol.messages import Update
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.tape import read_tape
from hf_diloco.syncer.service import Syncer

pytestmark = pytest.mark.fast


class SlowLink(InProcessLearnerLink, TrainerCallback):
    """Holds back all payloads from the first update on. If it `recovers`, it delivers them during the save."""

    def __init__(self, hub, recovers):
        super().__init__(hub, 0, "0")
        self._recovers = recovers
        self._queue = []
        self._is_slow = True

    def send(self, message, payload=None):
        with self._hub._changed:
            if self._is_slow and payload is not None and (self._queue or isinstance(message, Update)):
                self._queue.append((message, payload.clone()))
            else:
                super().send(message, payload)

    def queued_bytes(self):
        return 1  # the link is never idle

    def on_step_begin(self, args, state, control, **kwargs):
        if state.global_step == 2:
            os.kill(os.getpid(), signal.SIGTERM)

    def on_save(self, *args, **kwargs):
        if self._recovers:
            with self._hub._changed:
                self._is_slow = False
                for message, payload in self._queue:
                    self.send(message, payload)


@pytest.mark.parametrize("recovers", [True, False])
@pytest.mark.long
def test_updates_are_sent_until_the_notice_ends(tmp_path, monkeypatch, caplog, recovers):
    monkeypatch.setenv("HF_DILOCO_DRAIN_SECONDS", "0.1")
    monkeypatch.setenv("HF_DILOCO_SHUTDOWN_SECONDS", str(DEADLINE_SECONDS if recovers else 0.5))
    hub, directory = InProcessHub(), RunDirectory(tmp_path / "run")
    syncer = Syncer(SyncerConfig(num_fragments=3, sync_every=100), hub, directory)
    link = SlowLink(hub, recovers)
    trainer = make_trainer(tmp_path, DiLoCoCallback(plugin(0), link=lambda: link), link)
    thread = threading.Thread(target=syncer.run)
    thread.start()
    try:
        with pytest.raises(SystemExit, match="0"):
            trainer.train()
        (leave,) = wait_until(lambda: [one for one in read_tape(directory.tape) if one["kind"] == "leave"], "the leave")
    finally:
        syncer.stop()
        thread.join()
    assert leave["preempted"], "the goodbye overtakes the updates"
    assert os.listdir(trainer.args.output_dir) == ["checkpoint-3"]
    (account,) = syncer.status()["learners"]
    assert account["tokens_merged" if recovers else "tokens_lost"] == account["tokens_trained"] > 0
    assert ("3 steps that were not merged in 3 of 3 fragments" in caplog.text) != recovers


@pytest.mark.parametrize(("elapsed", "drain", "send"), [(0, 10, 24), (15, 5, 12), (45, 10, 24)])
def test_time_spent_in_the_step_shortens_the_waits(elapsed, drain, send):
    rest = Notice.of(plugin(0)).after(elapsed)
    assert (rest.drain_seconds, rest.send_seconds) == pytest.approx((drain, send))
