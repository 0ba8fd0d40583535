"""The operations on a learner's model between two steps, and the choice of how to apply a global update.

An operation is planned at a step boundary and executed either immediately (one rank) or at a later boundary (several
ranks). Planning updates the fragment's ``version`` and ``anchor`` (its last global parameters). Steps and tokens are
counted on execution, because the model keeps training until then. Operations on a fragment execute in planning order,
so a local update always matches the anchor it was planned with. With several ranks, a step is counted one boundary
later, when the token counts of all ranks are available.
"""

from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any

from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.discard_reason import DiscardReason
from hf_diloco.protocol.learner.counters import Counters
from hf_diloco.protocol.learner.local_fragment import AppliedVersion, Arrival, LocalFragment, PendingUpdate


class OperationKind(IntEnum):
    """The type of an ``Operation``. The payload of an operation, if any, is a flat fp32 vector for one fragment."""

    WELCOME = 1  # share the run's settings with all ranks
    SUPPLY = 2  # read the whole model, to initialize the syncer
    ADD = 3  # payload: the correction to add to the live value
    WRITE = 4  # payload: the published value, which replaces the live one
    CUT = 5  # read the fragment, for an update or an offer
    START_OVER = 6  # write the published values of all fragments, and the run's auxiliary state
    ADVANCE_CLOCK = 7  # advance the clock to the syncer's outer step, and leave the model as it is
    EVALUATE = 8  # evaluate the published values after this boundary
    MIX = 9  # payload: the published value, which is interpolated with the live one (local_mix)
    EXTEND = 10  # append the run's additions to the fragments

    @property
    def has_payload(self) -> bool:
        return self in (OperationKind.ADD, OperationKind.WRITE, OperationKind.MIX)

    @property
    def concerns_all(self) -> bool:
        """Whether the operation affects all fragments rather than one."""
        return not self.has_payload and self is not OperationKind.CUT


@dataclass(eq=False)
class Operation:
    """An operation that all ranks run at the same step boundary. Fields after ``payload`` are set only on rank 0."""

    kind: OperationKind
    fragment_index: int = 0
    outer_step: int = 0  # of the version to apply, or the clock's new value
    payload: Any = None
    settled: list[AppliedVersion] = field(default_factory=list)
    cut: PendingUpdate | None = None
    offer: Arrival | None = None
    auxiliary: dict[str, Any] = field(default_factory=dict)


def plan_arrival(
    fragment: LocalFragment, counters: Counters, welcome: ms.Welcome, interval_steps: int, has_trained: bool
) -> Operation:
    """Take a fragment's decoded global update, and return the operation that applies the update to the model."""
    assert fragment.arrival is not None
    carries = welcome.on_arrival == "carry"
    arrival = fragment.arrival
    is_stale = fragment.carries_too_much(counters.steps, interval_steps)
    has_progress = has_trained or fragment.diverged_at is not None  # the latter may be from a checkpoint
    keeps = carries and has_progress and not is_stale
    if keeps:
        fragment.check_overtaken(counters.steps)
    elif has_progress:
        counters.discard_reason = DiscardReason.STALE if carries else DiscardReason.OVERWRITTEN
    keeps_local = keeps and fragment.keeps_local(counters.steps, interval_steps)
    fragment.record_arrival(counters.steps, keeps_local=keeps_local)
    settled = fragment.take(discards_progress=not keeps)
    if keeps_local:
        settled.keeps_local = True
        return Operation(OperationKind.ADVANCE_CLOCK, fragment.index, settled.version.outer_step, settled=[settled])
    kind, payload = (OperationKind.ADD, arrival.correction) if keeps else (OperationKind.WRITE, arrival.value)
    if arrival.pinned_value is not None:
        payload = arrival.pinned_value
    if welcome.local_mix and has_trained:
        kind = OperationKind.MIX
    return Operation(kind, fragment.index, settled.version.outer_step, payload, [settled])
