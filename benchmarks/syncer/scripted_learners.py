"""Fake learners that immediately send random updates to a real syncer, without using a model or the network."""

import time
from collections import deque
from collections.abc import Callable, Mapping

import torch
from torch import Tensor

import hf_diloco
from hf_diloco.algorithm.codec import encode, encoded_size
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.links.base import LinkEvent, LinkUp, Received
from hf_diloco.protocol import messages as ms

_EMPTY = torch.empty(0, dtype=torch.uint8)


class ScriptedLearners:
    """Replaces the syncer's connections with fake learners, and calls ``stop`` after ``num_merges`` merges."""

    address = "scripted:1"

    def __init__(
        self, shapes: Mapping[str, tuple[int, ...]], num_learners: int, num_merges: int, steps_per_merge: int = 1
    ) -> None:
        self._shapes = shapes
        self._learner_ids = range(num_learners)
        self._merges_left = num_merges
        self.events: deque[LinkEvent] = deque()
        self._held: dict[tuple[int, int], ms.Version] = {}  # by learner and fragment
        self._payloads: dict[str, Tensor] = {}  # by encoding, shared by all updates
        self._step = 0
        self._steps_per_merge = steps_per_merge
        self._waits_for = set(self._learner_ids)
        self.stop: Callable[[], None] = lambda: None

    def open(self) -> None:
        for learner_id in self._learner_ids:
            self.events += [LinkUp(learner_id), Received(learner_id, self.hello(str(time.time_ns())))]

    def hello(self, incarnation: str) -> ms.Hello:
        return ms.Hello(
            incarnation=incarnation, host="here", shapes=tuple(self._shapes.items()), constants_digest="",
            total_steps=10**6, steps_from_epochs=True, num_shards=len(self._learner_ids), global_step=0, held=(),
            library_version=hf_diloco.__version__,
        )  # fmt: skip

    def send(self, learner_ids: list[int], message: ms.Message, payload: Tensor | None = None) -> None:
        for learner_id in learner_ids:
            self._answer(learner_id, message)

    def _answer(self, learner_id: int, message: ms.Message) -> None:
        if isinstance(message, ms.Welcome):
            self._layout = FragmentLayout.build(self._shapes, message.num_fragments)
            self._step = message.outer_step
            self._format = message.wire_format
        elif isinstance(message, ms.SendValues):
            values = torch.randn(max(fragment.num_parameters for fragment in self._layout.fragments)).view(torch.uint8)
            for fragment in self._layout.fragments:
                supply = ms.SupplyFragment(fragment_index=fragment.index)
                self._emit(learner_id, supply, values[: 4 * fragment.num_parameters])
            self._emit(learner_id, ms.Supplied(), _EMPTY)
        elif isinstance(message, ms.Start):
            self._done(learner_id)
        elif isinstance(message, ms.Ask):
            self._update(learner_id, message)
        elif isinstance(message, ms.Publication) and message.is_offer and message.version.incarnation > 1:
            self._emit(learner_id, ms.NeedFull(fragment_index=message.fragment_index))
        elif isinstance(message, ms.Publication):
            index = message.fragment_index
            version = message.version
            self._held[learner_id, index] = version
            self._emit(learner_id, ms.Applied(fragment_index=index, version=version, digest=message.digest))
            if message.base is not None:  # not an initial download
                self._done(learner_id)

    def _update(self, learner_id: int, ask: ms.Ask) -> None:
        size = self._layout.fragments[ask.fragment_index].num_parameters
        encoding = ask.wire_format or self._format
        if encoding not in self._payloads:
            largest = max(fragment.num_parameters for fragment in self._layout.fragments)
            self._payloads[encoding] = encode(torch.randn(largest).mul_(1e-3), encoding)
        update = ms.Update(
            round=ask.round,
            fragment_index=ask.fragment_index,
            update_id=f"{learner_id}/{ask.round.number}",
            steps=24,
            tokens=24_000 + learner_id,
            anchor=self._held[learner_id, ask.fragment_index],
            wire_format=encoding,
            held_seconds=0.0,
        )
        self._emit(learner_id, update, self._payloads[encoding][: encoded_size(size, encoding)])

    def _done(self, learner_id: int) -> None:
        """Advance all learners once each has received the last merge."""
        self._waits_for.discard(learner_id)
        if self._waits_for:
            return
        self._waits_for = set(self._learner_ids)
        self._step += self._steps_per_merge
        self._merges_left -= 1
        if self._merges_left < 0:
            self.stop()
        for learner in self._learner_ids:
            steps = self._step
            self._emit(learner, ms.Progress(global_step=steps, steps=steps, tokens=1000 * steps, step_seconds=0.01))

    def _emit(self, learner_id: int, message: ms.Message, payload: Tensor | None = None) -> None:
        self.events.append(Received(learner_id, message, payload))

    def receive(self, timeout_seconds: float) -> LinkEvent | None:
        if self.events:
            return self.events.popleft()
        time.sleep(min(timeout_seconds, 0.01))
        return None

    def drop(self, learner_id: int, reason: str) -> None:
        raise SystemExit(f"learner {learner_id} was disconnected: {reason}")

    def close(self, *, drain_seconds: float = 0.0) -> None:
        pass
