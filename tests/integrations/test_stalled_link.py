"""Tests that training steps are not blocked when the connection stalls during a transfer."""

import threading
from pathlib import Path
from typing import Any

import pytest
from support.children import DEADLINE_SECONDS
from support.in_process import InProcessHub, InProcessLearnerLink
from torch import Tensor
from trainers import make_model, make_trainer, plugin
from transformers import TrainerCallback

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.integrations.transformers import DiLoCoCallback
from hf_diloco.links.base import LinkEvent
from hf_diloco.protocol.messages import Message, Update
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.syncer.service import Syncer

pytestmark = pytest.mark.fast

STEPS_MEANWHILE = 30


class StalledLink(InProcessLearnerLink):
    """A connection that stalls on the third update and blocks transfers until the ``released`` event is set."""

    def __init__(self, hub: InProcessHub, learner_id: int) -> None:
        super().__init__(hub, learner_id, "0")
        self.stalled, self.released = threading.Event(), threading.Event()
        self.was_released: list[bool] = []  # one entry per blocked call
        self._num_updates = 0

    def send(self, message: Message, payload: Tensor | None = None) -> None:
        self._num_updates += isinstance(message, Update)
        if self._num_updates >= 3 and payload is not None:
            self.stalled.set()
            self.was_released.append(self.released.wait(DEADLINE_SECONDS))
        super().send(message, payload)

    def receive(self, timeout_seconds: float) -> LinkEvent | None:
        if self.stalled.is_set():
            self.was_released.append(self.released.wait(DEADLINE_SECONDS))
        return super().receive(timeout_seconds)


class Steps(TrainerCallback):
    """Counts the steps completed while the link is stalled, and unblocks the link after enough steps."""

    def __init__(self, link: StalledLink) -> None:
        self.link, self.num_meanwhile = link, 0

    def on_step_end(self, *args: Any, **kwargs: Any) -> None:
        if self.link.stalled.is_set() and not self.link.released.is_set():
            self.num_meanwhile += 1
            if self.num_meanwhile == STEPS_MEANWHILE:
                self.link.released.set()


def test_training_continues_while_the_link_stalls(tmp_path: Path) -> None:
    hub = InProcessHub()
    # H is longer than the stall, so no update expires (which takes 4 H steps).
    syncer = Syncer(SyncerConfig(num_fragments=3, sync_every=12), hub, RunDirectory(tmp_path / "run"))
    link = StalledLink(hub, 0)
    steps = Steps(link)
    trainer = make_trainer(
        tmp_path, DiLoCoCallback(plugin(0), link=lambda: link), steps, model=make_model(), max_steps=150
    )
    thread = threading.Thread(target=syncer.run, name="syncer")
    thread.start()
    try:
        trainer.train()
        thread.join(DEADLINE_SECONDS)
        assert not thread.is_alive()
    finally:
        link.released.set()
        syncer.stop()
    assert steps.num_meanwhile == STEPS_MEANWHILE
    assert link.was_released
    assert all(link.was_released), "the link was waited for"
    [account] = syncer.status()["learners"]
    assert account["tokens_merged"] == account["tokens_trained"] > 0
