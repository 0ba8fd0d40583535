"""The learner's state for one fragment: its last global parameters ("anchor"), unmerged steps and updates in transit.

Tensors are treated as opaque values. They are only read by the caller of ``LearnerState``.
"""

from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.saved_work import SavedFragment, SentWork, Work

_CARRY_LIMIT = 4  # local progress is discarded if it is still unmerged this many times H steps after a request
# A learner has diverged after this many merge intervals without a global update. See algorithm/divergence.py.
_DIVERGED_INTERVALS = 2
_MIN_INTERVAL_STEPS = 16  # models take some steps to drift apart, however often they are usually merged


@dataclass(frozen=True)
class SentUpdate:
    """An update that was sent to the syncer. It is kept for retransmission and for applying the merged result."""

    update: ms.Update
    payload: Any = None  # None if the update has no steps

    def without_steps(self) -> SentUpdate:
        return SentUpdate(replace(self.update, steps=0, tokens=0, examples=0, wire_format="fp32"))


@dataclass(eq=False)
class PendingUpdate:
    """An outgoing update, to be encoded and passed to ``LearnerState.encoded``."""

    ask: ms.Ask
    held_seconds: float  # from the request until the read was planned; any later time counts as transit
    anchor: Any  # the value that the difference is relative to
    version: ms.Version  # of the anchor
    is_void: bool = False  # the fragment was reset after this read
    live: Any = None  # the parameters that were read
    update: ms.Update | None = None  # set after the read
    diverged_at: int | None = None  # of the fragment, when the read was planned


@dataclass(eq=False)
class Arrival:
    """A global update received from the syncer, to be decoded and passed to ``LearnerState.decoded``."""

    publication: ms.Publication
    anchor: Any  # the value that a difference is added to
    merged: SentUpdate | None  # the local update that this publication includes
    value: Any = None  # the next anchor, once decoded
    correction: Any = None  # the amount to add to the live parameters
    pinned_value: Any = None  # a copy of `value` that a device can upload without blocking
    is_read: bool = False  # for an offer: a read of the live parameters is planned
    live: Any = None  # for an offer: the live parameters to compare


@dataclass(eq=False)
class AppliedVersion:
    """A fragment version that was applied to the model and must be acknowledged to the syncer with its checksum."""

    fragment_index: int
    version: ms.Version
    digest: str
    merged: ms.Update | None = None  # the local update that it includes
    discards_progress: bool = False  # whether it replaced all unmerged progress
    overwritten_steps: int = 0  # the number of steps that it replaced
    at_step: int = 0  # inner steps completed when it was applied
    live: Any = None  # the parameters, if they were read back
    keeps_local: bool = False  # only the anchor changed
    rounding: ms.Rounding | None = None

    def acknowledgement(self, digest: str) -> ms.Applied:
        """Return the message for the syncer, given the checksum of the learner's copy."""
        return ms.Applied(
            fragment_index=self.fragment_index,
            version=self.version,
            digest=digest,
            at_step=self.at_step,
            keeps_local=self.keeps_local,
            rounding=self.rounding,
        )


class InModel(NamedTuple):
    """The version that the model holds, which lags behind the anchor while the operation that applies it is pending."""

    version: ms.Version = ms.Version(0, 0)
    at_step: int = 0  # inner steps completed when it was applied
    keeps_local: bool = False
    rounding: ms.Rounding | None = None


@dataclass
class LocalFragment:
    """The learner's state for one fragment."""

    index: int
    anchor: Any = None  # the published value that was last applied
    version: ms.Version | None = None  # of the anchor
    digest: str = ""  # of the anchor, verified on arrival
    rounding: ms.Rounding | None = None  # of the anchor
    arrival: Arrival | None = None
    ask: tuple[ms.Ask, float] | None = None  # the pending request and its arrival time
    cut: PendingUpdate | None = None  # the update that is being read or encoded
    shipped: SentUpdate | None = None  # the sent update, while it may still be merged
    answered: ms.RoundId | None = None  # the last round for which an update was sent on this connection
    overdue: ms.RoundId | None = None  # a closed round whose update is still on its way to the syncer
    asked_at: int | None = None  # inner step of the first request on this connection since the last merge
    merged_until: int = 0  # The last merged update was read at this inner step.
    accounted_steps: int = 0  # merged or discarded
    accounted_tokens: int = 0
    accounted_examples: int = 0
    accounted_rate_deficit: float = 0.0
    applied: InModel = field(default_factory=InModel)
    changed_at: int = 0  # inner step at which the global parameters last changed
    interval_steps: int = 0  # inner steps between the last two changes of the global parameters
    diverged_at: int | None = None  # see `Update`
    last_sent: SentWork = field(default_factory=SentWork)  # unlike `shipped`, it outlasts its round

    @property
    def has_arrived(self) -> bool:
        """Whether a decoded global update is ready to be applied at the next step boundary."""
        return self.arrival is not None and self.arrival.value is not None

    @property
    def has_offer(self) -> bool:
        """Whether a checksum sent by the syncer still has to be compared with the local parameters."""
        return self.arrival is not None and self.arrival.publication.is_offer and not self.arrival.is_read

    @property
    def can_answer(self) -> bool:
        """Whether a request can be answered at the next step boundary.

        The request waits in three cases:

        - An update is still being encoded, and may be the answer.
        - An update that has missed its round is still being uploaded. One that is queued behind it would be late too.
        - The learner has diverged. Its update is its distance from the requested version, which must arrive first.
        """
        if self.ask is None or self.cut is not None or self.overdue is not None:
            return False
        version = self.arrival.publication.version if self.arrival is not None and self.has_arrived else self.version
        return self.diverged_at is None or version is None or version >= self.ask[0].version

    def publish(self, message: ms.Publication, learner_id: int) -> Arrival | AppliedVersion | ms.NeedFull | None:
        self.arrival = None  # replaced by the newer one; both are relative to the anchor
        if self.version is not None and message.version <= self.version:
            known = AppliedVersion(
                self.index,
                self.version,
                self.digest,
                at_step=self.applied.at_step,
                keeps_local=self.applied.keeps_local,
                rounding=self.rounding,
            )
            # A pending version is acknowledged when it has been applied.
            return known if message.version == self.version == self.applied.version else None
        if message.is_difference and (message.base != self.version or self.anchor is None):
            return ms.NeedFull(fragment_index=self.index, held=self.version)
        shipped = self.shipped
        merged_id = dict(message.merged_updates).get(learner_id)
        is_merged = shipped is not None and shipped.update.update_id == merged_id
        if shipped and not is_merged and message.closed_round and shipped.update.round <= message.closed_round:
            self.shipped = None
        self.arrival = Arrival(message, self.anchor, shipped if is_merged else None)
        return self.arrival

    def ask_for(self, ask: ms.Ask, steps: int, now: float) -> SentUpdate | None:
        """Record an update request from the syncer. If it was already answered, return the update to resend."""
        if self.asked_at is None:
            self.asked_at = steps
        if self.shipped is not None and self.shipped.update.round == ask.round:
            # The answer was lost when the connection dropped, so resend identical bytes.
            self.answered = ask.round
            update = replace(self.shipped.update, held_seconds=0.0, asked_at=ask.asked_at)
            return SentUpdate(update, self.shipped.payload)
        self.ask = ask, now
        return None

    def forget_ask(self, round: ms.RoundId) -> None:
        if self.ask is not None and self.ask[0].round == round:
            self.ask = None

    def close(self, round: ms.RoundId, *, is_missed: bool = False) -> None:
        """Record that a round has closed. If the update arrives too late, its steps are sent in a later round."""
        self.forget_ask(round)
        if is_missed and self.answered == round:
            self.overdue = round
        elif self.overdue == round:
            self.overdue = None
        if self.shipped is not None and self.shipped.update.round == round:
            self.shipped = None

    def saved(self) -> SavedFragment:
        """Return the state to store in a checkpoint."""
        diverged_at = self.applied.version.outer_step if self.diverged_at is None else self.diverged_at
        accounted = Work(
            self.accounted_steps, self.accounted_tokens, self.accounted_examples, self.accounted_rate_deficit
        )
        return SavedFragment(accounted, self.last_sent, diverged_at)

    def restore(self, saved: SavedFragment, accounted: Work, steps: int) -> None:
        """Continue from a checkpoint of the inner step ``steps``. It has no anchor, so unmerged steps are diverged."""
        self.accounted_steps, self.accounted_tokens, self.accounted_examples, self.accounted_rate_deficit = accounted
        self.merged_until = accounted.steps
        self.last_sent = saved.last_sent
        self.changed_at = steps
        self.diverged_at = saved.diverged_at if accounted.steps < steps else None

    def reconnect(self) -> None:
        """Record a new connection. Updates in transit are lost, and the steps taken without one are not stale."""
        self.answered = self.overdue = self.asked_at = None

    def carries_too_much(self, steps: int, sync_every: int) -> bool:
        """Return whether unmerged local steps are too stale to keep. Always False while an update is in flight."""
        # Count from the first request: nothing can be merged while the syncer is down or lacks a quorum.
        if self.shipped is not None or self.cut is not None or self.asked_at is None:
            return False
        if self.ask is not None and self.diverged_at is not None:  # the answer has been waiting for a slow download
            return False
        return steps - max(self.accounted_steps, self.asked_at) > _CARRY_LIMIT * sync_every

    def check_divergence(self, steps: int, sync_every: int, *, is_connected: bool) -> None:
        """Mark the fragment as diverged if it has been trained for much longer than usual without a global update."""
        if is_connected and self.shipped is not None and not self.interval_steps:
            return  # the first merge is under way, and will show what is usual on this link
        if not is_connected:  # early in a run, the others merge far more often than every `sync_every` steps
            sync_every = self.interval_steps
        if self.diverged_at is None and self.version is not None and self._is_long(steps - self.changed_at, sync_every):
            self.diverged_at = self.version.outer_step

    def check_overtaken(self, steps: int) -> None:
        """Mark the fragment as diverged if most training in the pending global update took place without this learner.

        This happens only early in a run, when the usual interval is not known yet and all learners learn the same.
        """
        assert self.arrival is not None
        if self.diverged_at is not None or self.version is None or self.arrival.publication.keeps_local is not None:
            return
        sent = self.arrival.merged or self.shipped
        num_sent_steps = sent.update.steps if sent else 0
        num_run_steps = self.arrival.publication.version.outer_step - self.version.outer_step
        num_steps_apart = min(num_run_steps, steps - self.accounted_steps) - num_sent_steps
        if self.cut is None and num_steps_apart > max(self.version.outer_step + num_sent_steps, _MIN_INTERVAL_STEPS):
            self.diverged_at = self.version.outer_step

    def _is_long(self, num_steps: int, sync_every: int) -> bool:
        return num_steps > _DIVERGED_INTERVALS * max(sync_every, self.interval_steps, _MIN_INTERVAL_STEPS)

    @property
    def _is_distance_in_transit(self) -> bool:
        """Whether a diverged update was read or sent, and the pending global update does not include it yet.

        The model then has to move with its anchor. Otherwise, applying that update's merge would undo those in between.
        """
        assert self.arrival is not None
        outgoing = self.cut or (self.shipped.update if self.shipped else None)
        return self.arrival.merged is None and outgoing is not None and outgoing.diverged_at is not None

    def keeps_local(self, steps: int, sync_every: int) -> bool:
        """Return whether the pending global update must leave the model as it is, because the two have diverged."""
        assert self.arrival is not None
        if self.arrival.publication.keeps_local is not None:
            return self.arrival.publication.keeps_local
        if self.diverged_at is None or self.arrival.merged is None:
            return self.diverged_at is not None and not self._is_distance_in_transit
        merged = self.arrival.merged.update
        if merged.diverged_at is None:  # it was sent before the connection failed
            return steps > merged.at_step
        return self._is_long(steps - merged.at_step, sync_every)

    def record_arrival(self, steps: int, *, keeps_local: bool) -> None:
        """Update the divergence of the fragment for the pending global update, before :meth:`take`."""
        assert self.arrival is not None
        # A restarted syncer publishes the same parameters again.
        if self.version is None or self.arrival.publication.version.outer_step != self.version.outer_step:
            self.interval_steps = steps - self.changed_at
            self.changed_at = steps
        if not keeps_local and not self._is_distance_in_transit:
            self.diverged_at = None

    def take(self, *, discards_progress: bool) -> AppliedVersion:
        """Replace the stored global parameters with those of the pending global update, if there is one."""
        arrival = self.arrival
        self.arrival = None
        merged = arrival.merged if arrival is not None else None
        if arrival is not None:
            self.anchor = arrival.value
            self.version = arrival.publication.version
            self.digest = arrival.publication.digest
            self.rounding = arrival.publication.rounding
        if merged is not None and self.shipped is merged:
            self.shipped = None
        assert self.version is not None
        update = merged.update if merged else None
        if update is not None:
            self.merged_until = update.at_step
        return AppliedVersion(self.index, self.version, self.digest, update, discards_progress, rounding=self.rounding)

    def start_over(self, steps: int) -> AppliedVersion:
        """Discard all local progress on this fragment, including any update that is in flight."""
        settled = self.take(discards_progress=True)
        self.changed_at = steps
        self.diverged_at = None
        self.shipped = None  # if it is merged later, that merge is applied in full
        if self.cut is not None:
            self.cut.is_void = True
        return settled

    def encoded(self, payload: Any) -> SentUpdate:
        cut = self.cut
        self.cut = None
        assert cut is not None
        assert cut.update is not None
        self.forget_ask(cut.ask.round)  # a repeated request on a new connection is answered by this update
        self.answered = cut.ask.round
        cut.anchor = cut.live = None  # the caller may keep the cut, but its tensors are no longer needed
        shipped = SentUpdate(cut.update, payload)
        if cut.is_void or not cut.update.steps:
            return shipped.without_steps()
        self.shipped = shipped
        return shipped
