"""In-process connections that can be cut, and that reorder messages."""

import random
import threading

from hf_diloco.links.base import LinkEvent, Received
from support.in_process import Arrivals, InProcessHub, InProcessLearnerLink


class FaultyHub(InProcessHub):
    """An `InProcessHub` with fault injection. Use ``cut`` to drop a connection and ``heal`` to restore it.

    Args:
        seed: If given, control messages are randomly delivered before payloads that were sent earlier.
    """

    def __init__(self, *, seed: int | None = None) -> None:
        self.rng = None if seed is None else random.Random(seed)
        self._is_cut: set[int] = set()
        super().__init__()

    def cut(self, learner_id: int) -> None:
        with self._changed:
            self._is_cut.add(learner_id)
            self._take_down(learner_id, "cut by the test")

    def heal(self, learner_id: int) -> None:
        with self._changed:
            self._is_cut.discard(learner_id)
            for end in list(self._ends):
                self._bring_up(end)

    def _new_arrivals(self) -> Arrivals:
        return _ReorderedArrivals(self._changed, self.rng)

    def _bring_up(self, end: InProcessLearnerLink) -> None:
        if end.learner_id not in self._is_cut:
            super()._bring_up(end)


class _ReorderedArrivals(Arrivals):
    """An event queue that sometimes delivers control messages before earlier payloads."""

    def __init__(self, changed: threading.Condition, rng: random.Random | None) -> None:
        super().__init__(changed)
        self._rng = rng

    def put(self, event: LinkEvent) -> None:
        position = len(self._events)
        if self._rng and isinstance(event, Received):
            while event.payload is None and position and self._may_overtake(event, self._events[position - 1]):
                if self._rng.random() < 0.5:
                    break
                position -= 1
        self._events.insert(position, event)
        self._changed.notify_all()

    @staticmethod
    def _may_overtake(event: LinkEvent, earlier: LinkEvent) -> bool:
        return event.learner_id != earlier.learner_id or (isinstance(earlier, Received) and earlier.payload is not None)
