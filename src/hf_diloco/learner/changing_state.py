"""Sends the buffers and frozen parameters that training changes, such as batch norm statistics and router biases.

Every ``sync_every`` steps, the ranks start a vote on which tensors have changed and which of them rank 0 wants to send.
They read its result at the next such step, so no step waits. Rank 0 encodes and sends in its background thread.
"""

from __future__ import annotations

import json
import logging
import math
import threading
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from functools import partial
from itertools import compress

import torch
from torch import Tensor

from hf_diloco.core import state_limits
from hf_diloco.core.packing import is_finite, pack_tensors
from hf_diloco.learner.agreement import Ranks
from hf_diloco.learner.exchange import Exchange
from hf_diloco.model.changes import ChangeDetector
from hf_diloco.model.parameters import ModelParameters
from hf_diloco.model.stored import Stored
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.learner.state_budget import StateBudget

logger = logging.getLogger(__name__)


class StateWatcher:
    """Finds and reads the tensors that change. All ranks must create it and call its methods together.

    Args:
        parameters: The model, after it has adopted the run's buffers and frozen parameters.
        ranks: The ranks of this learner.
        sender: Receives the values on rank 0.
    """

    def __init__(self, parameters: ModelParameters, ranks: Ranks, sender: StateSender | None = None) -> None:
        self._parameters = parameters
        self._ranks = ranks
        self._sender = sender
        tensors = parameters.constant_tensors()
        self._names: list[str] = json.loads(ranks.share(json.dumps(list(tensors)).encode()))
        self._detector = ChangeDetector(tensors)
        self._num_steps = 0
        self._vote: Callable[[], list[bool]] = list

    def step(self, sync_every: int) -> None:
        """Count an inner step, and start the work that is due."""
        self._num_steps += 1

        # A change takes up to three checks to be sent, so the first ones follow each other quickly.
        is_early = self._num_steps < sync_every and self._num_steps.bit_count() == 1
        if not self._names or (self._num_steps % sync_every and not is_early):
            return
        tensors = self._parameters.constant_tensors()
        if chosen := self._finish_vote():
            read = self._parameters.read_constants({name: tensors[name] for name in chosen if name in tensors})
            if self._sender is not None:
                self._sender.send_later(read)
        self._detector.check(tensors)
        self._start_vote(self._sender.choose(tensors, self._detector.changed) if self._sender else ())

    def end(self) -> None:
        """Read all changed tensors and running statistics for :meth:`StateSender.send_last`. This call blocks."""
        tensors = self._parameters.constant_tensors()
        self._finish_vote()
        self._detector.check(tensors, wait=True)
        self._detector.changed |= self._parameters.running() | self._parameters.changed_buffers()
        self._start_vote(())
        self._finish_vote()
        names = sorted(self._detector.changed & self._parameters.saved_names())
        values = {name: whole for name in names if (whole := tensors[name].whole()) is not None}
        if self._sender is not None:
            self._sender.keep_last(tensors, self._detector.changed, values)

    def _start_vote(self, chosen: Collection[str]) -> None:
        if self._names:
            flags = [name in self._detector.changed for name in self._names] + [name in chosen for name in self._names]
            self._vote = self._ranks.start_vote(flags)

    def _finish_vote(self) -> list[str]:
        """Note what has changed on any rank, and return the names that rank 0 has chosen to send."""
        flags, self._vote = self._vote(), list
        self._detector.changed.update(compress(self._names, flags))
        return list(compress(self._names, flags[len(self._names) :]))


class StateSender:
    """Chooses, checks and sends the changed tensors on rank 0, and warns once about each that the run cannot follow."""

    def __init__(self, learner_id: int, exchange: Exchange, parameters: ModelParameters) -> None:
        self._learner_id = learner_id
        self._exchange = exchange
        self._shapes = {name: stored.shape for name, stored in parameters.constant_tensors().items()}
        self._dtypes = {name: stored.tensor.dtype for name, stored in parameters.constant_tensors().items()}
        self._saved = parameters.saved_names()
        self._budget = StateBudget()
        self._warned: set[tuple[str, str]] = set()
        self._oversized: set[str] = set()
        self._announced = (0, 0)  # The number of the connection, and how many oversized tensors it was told of.
        self._last: dict[str, Tensor] = {}
        self._has_ended = False

        # Without the lock, the background thread could find that training continues, and then send older values after
        # the training thread has sent the last ones.
        self._sending = threading.Lock()

    def choose(self, tensors: Mapping[str, Stored], changed: set[str]) -> set[str]:
        """Return the names of the changed tensors that should be sent next."""
        sizes = self._classify(tensors, changed)
        self._warn(
            self._oversized,
            f"exceed the {state_limits.MAX_FOLLOWED_BYTES >> 20} MiB of changing state that is sent during training. "
            "The run gets them only when a learner finishes or leaves, so restart learners from their checkpoints",
        )
        link = self._exchange.progress.link
        if not link.is_up:
            return set()
        if self._oversized and self._announced != (link.num_connections, len(self._oversized)):
            self._announced = link.num_connections, len(self._oversized)
            self._exchange.send(ms.Statistic(oversized=tuple(sorted(self._oversized))), pack_tensors({}))
        return self._budget.choose(sizes, self._exchange.bytes_sent)

    def send_later(self, read: Callable[[], dict[str, Tensor]]) -> None:
        """Send a snapshot from the background thread once it is complete."""
        self._exchange.do_later(partial(self._send_snapshot, read))

    def _send_snapshot(self, read: Callable[[], dict[str, Tensor]]) -> None:
        values = self._usable(read())
        with self._sending:
            if values and not self._has_ended:
                self._exchange.send(ms.Statistic(), pack_tensors(values))

    def keep_last(self, tensors: Mapping[str, Stored], changed: set[str], values: Mapping[str, Tensor]) -> None:
        """Stop sending snapshots, and keep the ``values`` after the last step."""
        with self._sending:
            self._has_ended = True
        self._classify(tensors, changed)
        self._last = self._usable(values)

    def send_last(self, *, has_finished: bool) -> None:
        """Send the values after the last step. Call this again after a reconnection."""
        message = ms.Statistic(occasion="finished" if has_finished else "leaving")
        values = self._last
        if followed := {name: value for name, value in values.items() if name not in self._oversized}:
            self._exchange.send(message, pack_tensors(followed))
        for name in sorted(values.keys() & self._oversized):
            self._exchange.send(replace(message, oversized=(name,)), pack_tensors({name: values[name]}))

    def close(self) -> None:
        """Free the last values, which may include a copy of the whole model."""
        self._last = {}

    def _classify(self, tensors: Mapping[str, Stored], changed: set[str]) -> dict[str, int]:
        """Note which changed tensors cannot be sent during training, and return the sizes of the others in bytes."""
        misfits = {name for name, stored in tensors.items() if not self._fits(name, stored.shape, stored.tensor.dtype)}
        self._warn(misfits, "are new or have changed their shape or type, so the run's model lacks their values")
        fitting = (changed & tensors.keys()) - misfits
        self._warn(
            fitting - self._saved,
            "of the base model change during training, but are neither shared nor saved with the adapter. To keep "
            "them, add their modules to modules_to_save in the PEFT config",
        )
        sizes = {name: _num_bytes(tensors[name]) for name in fitting & self._saved}
        followed = state_limits.smallest_within(sizes, state_limits.MAX_FOLLOWED_BYTES)
        self._oversized = sizes.keys() - followed
        return {name: sizes[name] for name in followed}

    def _fits(self, name: str, shape: tuple[int, ...], dtype: torch.dtype) -> bool:
        """Return whether the syncer can store such a value in place of the initial one."""
        if shape != self._shapes.get(name):
            return False
        return dtype == self._dtypes[name] or (dtype.is_floating_point and self._dtypes[name].is_floating_point)

    def _usable(self, values: Mapping[str, Tensor]) -> dict[str, Tensor]:
        fitting = {name: value for name, value in values.items() if self._fits(name, value.shape, value.dtype)}
        finite = {name: value for name, value in fitting.items() if is_finite(value)}
        self._warn(fitting.keys() - finite.keys(), "hold NaN or infinite values, which are left out of the run's model")
        return finite

    def _warn(self, names: Iterable[str], problem: str) -> None:
        if new := sorted(name for name in names if (name, problem) not in self._warned):
            self._warned.update((name, problem) for name in new)
            text = "[learner %d] %d buffers or frozen parameters (the first: %r) %s."
            logger.warning(text, self._learner_id, len(new), new[0], problem)


def _num_bytes(stored: Stored) -> int:
    return math.prod(stored.shape) * int(stored.tensor.element_size())
