"""Decides whether a learner finishes before or after the last ``on_step_end`` of the script's callbacks.

Finishing first lets them save or score the final global model. Finishing afterwards gives the run what they write into
the model, so a learner does that if it expects such a write. An unexpected write into a frozen parameter follows as an
amendment. See :mod:`hf_diloco.syncer.learners.amendments`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from torch import Tensor

from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.learner.leader import Leader
from hf_diloco.model.changes import ChangeDetector, EditDetector
from hf_diloco.model.stored import Stored

logger = logging.getLogger(__name__)


class LastStep:
    """Watches a model of which the run stores buffers or frozen parameters. Use it on all ranks, after joining."""

    def __init__(self, member: Membership) -> None:
        self._member = member
        self._link = member.learner.reports if isinstance(member.learner, Leader) else None
        self._has_state = bool(member.parameters.saved_names())
        self._has_buffers = bool(member.parameters.buffer_names())
        self._state_changes = ChangeDetector(self._state())
        self._trainable_edits = EditDetector()
        self._num_steps = 0
        self._read_amendment: Callable[[], dict[str, Tensor]] | None = None

    def may_finish_first(self) -> bool:
        """Return whether the callbacks are unlikely to write into the model."""
        return not any(self._member.data.gather(self._has_buffers or self._has_seen_write()))

    def finish_first(self, ending: Callable[[], None]) -> None:
        """Call ``ending``, which waits for the final model, and begin to watch that model's frozen parameters."""
        if self._link is not None:
            self._link.expects_amendment = self._has_state
        ending()
        if self._has_state and self._member.holds_global:
            self._read_amendment = self._member.learner.watch_final_state()

    @contextmanager
    def around_callbacks(self) -> Iterator[None]:
        """Watch one ``on_step_end`` of all callbacks."""
        self._num_steps += 1
        # A callback that masks or clamps the weights does so at every step, so the powers of two are enough.
        if self._has_state and not self._has_buffers and self._num_steps.bit_count() == 1:
            with self._trainable_edits.watching(self._member.parameters.trainable):
                yield
        else:
            yield
        self._amend()

    def _has_seen_write(self) -> bool:
        self._state_changes.check(self._state(), wait=True)
        return bool(self._state_changes.changed) or self._trainable_edits.has_found_edit()

    def _amend(self) -> None:
        read, self._read_amendment = self._read_amendment, None
        if read is None:
            return
        member, values = self._member, read()
        if self._link is not None and not self._link.amend(values, member.shutdown.interrupted):
            logger.warning(
                "%s A callback has changed %r at the last step, but the syncer has not confirmed that it is saved, so "
                "RUN_DIR/model may lack the change. Use the model that the script saves.",
                member,
                min(values),
            )
        member.learner.wait_for_leader()

    def _state(self) -> dict[str, Stored]:
        tensors = self._member.parameters.auxiliary_tensors()
        return {name: tensors[name] for name in self._member.parameters.saved_names()}
