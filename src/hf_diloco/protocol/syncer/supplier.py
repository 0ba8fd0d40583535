"""Chooses the learner that uploads the initial parameters of a new run."""

from __future__ import annotations

from dataclasses import dataclass

from hf_diloco.protocol.messages import Hello, Send, SendValues
from hf_diloco.protocol.syncer.members import Members
from hf_diloco.protocol.syncer.traffic import Traffic

_MIN_SPEED_UP = 2.0
_MIN_SAVING_SECONDS = 5.0  # the learner that is replaced has to connect again


@dataclass(frozen=True)
class ReplaceSupplier:
    """An action that tells the syncer to expect the upload from ``new_id``, and to drop the one from ``old_id``."""

    old_id: int
    new_id: int


class Supplier:
    """Asks the first learner, and changes to one with the same weights if that would finish much sooner."""

    def __init__(self, members: Members, traffic: Traffic) -> None:
        self._members = members
        self._traffic = traffic
        self._models: dict[int, tuple[str, int, str]] = {}  # by learner, what identifies its starting point
        self._learner_id: int | None = None
        self._asked_at: float | None = None  # None once the upload is complete

    def introduce(self, learner_id: int, hello: Hello) -> None:
        """Record a new connection. A partial upload was discarded with the previous one."""
        self.forget(learner_id)
        if hello.weights_digest:
            self._models[learner_id] = hello.weights_digest, hello.resumed_at, hello.bookmark

    def forget(self, learner_id: int) -> None:
        """Record that a learner has disconnected."""
        self._models.pop(learner_id, None)
        if self._learner_id == learner_id:
            self._learner_id = None

    def complete(self) -> None:
        """Record that the upload has arrived."""
        self._asked_at = None

    def request(self, now: float) -> list[Send | ReplaceSupplier]:
        """Return the actions that begin the upload or move it to another learner, if any."""
        if self._learner_id is None:
            linked = self._members.linked(set(self._members))
            return [self._ask(min(linked), now)] if linked else []
        if self._asked_at is None or self._learner_id not in self._models:
            return []
        seconds = {}
        for learner_id, model in self._models.items():
            seconds_per_byte = self._members[learner_id].upload_meter.seconds_per_byte
            if model == self._models[self._learner_id] and seconds_per_byte is not None:
                seconds[learner_id] = self._traffic.model_seconds(seconds_per_byte)
        if self._learner_id not in seconds:
            return []
        fastest = min(seconds, key=seconds.__getitem__)
        seconds_left = self._asked_at + seconds[self._learner_id] - now
        if seconds_left <= _MIN_SPEED_UP * seconds[fastest] + _MIN_SAVING_SECONDS:
            return []
        return [ReplaceSupplier(self._learner_id, fastest), self._ask(fastest, now)]

    def _ask(self, learner_id: int, now: float) -> Send:
        self._learner_id = learner_id
        self._asked_at = now
        return Send((learner_id,), SendValues())
