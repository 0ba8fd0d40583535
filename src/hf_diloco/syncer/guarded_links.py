"""Keeps what the coordinator sends for one connection of a learner from reaching its next one."""

from collections import Counter

from torch import Tensor

from hf_diloco.links.base import LinkEvent, SyncerLinks
from hf_diloco.protocol.messages import Message


class GuardedLinks:
    """Wraps :class:`~hf_diloco.links.base.SyncerLinks` for a caller that receives events before it handles them.

    The wrapped links address a connection from the moment that its ``LinkUp`` is received. Until the caller has handled
    that event, it still means the previous connection, which has ended and may have belonged to another process.

    Attributes:
        num_unhandled: For each learner, the number of ``LinkUp`` events that the caller has put aside.
    """

    def __init__(self, wrapped: SyncerLinks) -> None:
        self.wrapped = wrapped
        self.address = ""
        self.num_unhandled: Counter[int] = Counter()

    def open(self) -> None:
        self.wrapped.open()
        self.address = self.wrapped.address

    def send(self, learner_ids: list[int], message: Message, payload: Tensor | None = None) -> None:
        self.wrapped.send([one for one in learner_ids if not self.num_unhandled[one]], message, payload)

    def receive(self, timeout_seconds: float) -> LinkEvent | None:
        return self.wrapped.receive(timeout_seconds)

    def drop(self, learner_id: int, reason: str) -> None:
        if not self.num_unhandled[learner_id]:
            self.wrapped.drop(learner_id, reason)

    def close(self, *, drain_seconds: float = 0.0) -> None:
        self.wrapped.close(drain_seconds=drain_seconds)
