"""Chooses the learner that uploads the initial parameters of a new run."""

import math
from collections.abc import Mapping
from dataclasses import dataclass

from hf_diloco.protocol.messages import Hello, Send, SendValues
from hf_diloco.protocol.syncer.membership.members import Members
from hf_diloco.protocol.syncer.transfers.traffic import Traffic

_MIN_SPEED_UP = 2.0
_MIN_SAVING_SECONDS = 5.0  # the learner that is replaced has to connect again


@dataclass(frozen=True)
class ReplaceSupplier:
    """An action that tells the syncer to expect the upload from ``new_id``, and to drop the one from ``old_id``."""

    old_id: int
    new_id: int


class Supplier:
    """Asks the first learner, and changes to one with the same weights if that would finish much sooner.

    A learner with a pre-trained model is first asked where that came from, and then for what the syncer cannot find.
    """

    def __init__(self, members: Members, traffic: Traffic) -> None:
        self._members = members
        self._traffic = traffic
        self._hellos: dict[int, Hello] = {}  # of the connected learners
        self._learner_id: int | None = None
        self._asked_at: float | None = None  # None unless an upload is in progress
        self._share = 1.0  # of the trainable parameters that it contains

    def introduce(self, learner_id: int, hello: Hello) -> None:
        """Record a new connection. A partial upload was discarded with the previous one."""
        self.forget(learner_id)
        self._hellos[learner_id] = hello

    def forget(self, learner_id: int) -> None:
        """Record that a learner has disconnected."""
        self._hellos.pop(learner_id, None)
        if self._learner_id == learner_id:
            self._learner_id = None

    def complete(self) -> None:
        """Record that the upload has arrived."""
        self._asked_at = None

    def request(self, now: float) -> list[Send | ReplaceSupplier]:
        """Return the actions that begin the upload or move it to another learner, if any."""
        if self._learner_id is None:
            return [self._ask(min(self._hellos), now)] if self._hellos else []
        if self._asked_at is None:
            return []
        seconds = {}
        for learner_id, hello in self._hellos.items():
            seconds_per_byte = self._members[learner_id].upload_meter.seconds_per_byte
            if _start_alike(hello, self._hellos[self._learner_id]) and seconds_per_byte is not None:
                seconds[learner_id] = self._share * self._traffic.model_seconds(seconds_per_byte)
        if self._learner_id not in seconds:
            return []
        fastest = min(seconds, key=seconds.__getitem__)
        seconds_left = self._asked_at + seconds[self._learner_id] - now
        if seconds_left <= _MIN_SPEED_UP * seconds[fastest] + _MIN_SAVING_SECONDS:
            return []
        return [ReplaceSupplier(self._learner_id, fastest), self._ask(fastest, now)]

    def request_rest(self, found: Mapping[str, int], now: float) -> Send:
        """Return the request for what the syncer lacks. It has ``found`` a number of leading values per tensor."""
        assert self._learner_id is not None
        sizes = {name: math.prod(shape) for name, shape in self._hellos[self._learner_id].shapes}
        self._share = 1 - sum(found.get(name, 0) for name in sizes) / max(sum(sizes.values()), 1)
        self._asked_at = now
        return Send((self._learner_id,), SendValues(omitted=tuple(found.items())))

    def _ask(self, learner_id: int, now: float) -> Send:
        self._learner_id = learner_id
        self._asked_at = None
        if self._hellos[learner_id].has_base_files:
            return Send((learner_id,), SendValues(wants_offer=True))
        return self.request_rest({}, now)


def _start_alike(one: Hello, other: Hello) -> bool:
    has_same_weights = bool(one.weights_digest) and one.weights_digest == other.weights_digest
    return has_same_weights and (one.resumed_at, one.bookmark) == (other.resumed_at, other.bookmark)
