"""One fragment at the learner: what of it was trained, what is on its way out, what is on its way in.

Values (anchors, decoded publications, encoded updates) are kept here, since they come and go with what they are values
of, but nothing here looks at one: they belong to whoever drives :class:`~hf_diloco.core.progress.Progress`.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

from hf_diloco.core import messages as ms

_CARRY_LIMIT = 4  # times H: local progress that is not merged for so many steps after it was asked for is given up


@dataclass(frozen=True)
class Shipped:
    """An update, to be sent; kept to be sent again, and to be taken out of the model if it was merged."""

    update: ms.Update
    payload: Any = None  # None: there was no step

    def without_steps(self) -> Shipped:
        return Shipped(replace(self.update, steps=0, tokens=0, wire_format="fp32"))


@dataclass(eq=False)
class Cut:
    """An update on its way out: to be encoded, and then handed to ``Progress.encoded``."""

    ask: ms.Ask
    held_seconds: float  # the ask, until the cut was planned; what it takes from then on is part of the return trip
    anchor: Any  # what the difference is to be taken from
    version: ms.Version  # of the anchor
    is_void: bool = False  # the fragment starts over: what was cut is not in it
    live: Any = None  # what was read
    update: ms.Update | None = None  # known once it was read


@dataclass(eq=False)
class Arrival:
    """A publication on its way in: to be decoded, and then handed to ``Progress.decoded``."""

    publication: ms.Publication
    anchor: Any  # what a difference is to be added to
    merged: Shipped | None  # our update that is part of it
    value: Any = None  # once decoded, the next anchor ...
    correction: Any = None  # ... and what to add to the live value for it
    is_read: bool = False  # an offer: the live value is on its way here, ...
    live: Any = None  # ... to be compared with what is offered


@dataclass(eq=False)
class Settled:
    """A version is in the model: to be said to the syncer, with the digest of the value."""

    fragment_index: int
    version: ms.Version
    digest: str
    merged: ms.Update | None = None  # ours, part of it
    gives_up: bool = False  # it takes the place of all progress that was not merged, ...
    overwritten_steps: int = 0  # ... which was so much
    at_step: int = 0  # inner steps that were done by then
    live: Any = None  # what was read back, if it was


@dataclass
class OwnFragment:
    """What the learner knows of one fragment."""

    index: int
    anchor: Any = None  # the published value that it last applied
    version: ms.Version | None = None  # of the anchor
    digest: str = ""  # of the anchor, as the syncer said it and the value that arrived had it
    arrival: Arrival | None = None
    ask: tuple[ms.Ask, float] | None = None  # waits for the next boundary; with the time of its arrival
    cut: Cut | None = None  # as good as shipped
    shipped: Shipped | None = None  # may yet be merged
    asked_at: int | None = None  # the learner's step when it was first asked for on this link since its last merge
    accounted_steps: int = 0  # merged, or given up
    accounted_tokens: int = 0
    applied_at: int = 0  # inner steps that were done when the anchor came into the model

    @property
    def has_arrived(self) -> bool:
        """A publication waits for the next boundary."""
        return self.arrival is not None and self.arrival.value is not None

    @property
    def has_offer(self) -> bool:
        """At the next boundary the live value is to be read, for comparison."""
        return self.arrival is not None and self.arrival.publication.is_offer and not self.arrival.is_read

    def publish(self, message: ms.Publication, learner_id: int) -> Arrival | Settled | ms.NeedFull | None:
        self.arrival = None  # a newer one takes its place; both start from what is in the model
        if self.version is not None and message.version <= self.version:
            known = Settled(self.index, self.version, self.digest, at_step=self.applied_at)
            return known if message.version == self.version else None
        if message.base is not None and message.base != self.version:
            return ms.NeedFull(fragment_index=self.index)
        shipped = self.shipped
        merged_id = dict(message.merged_updates).get(learner_id)
        is_merged = shipped is not None and shipped.update.update_id == merged_id
        if shipped and not is_merged and message.closed_round and shipped.update.round <= message.closed_round:
            self.shipped = None
        self.arrival = Arrival(message, self.anchor, shipped if is_merged else None)
        return self.arrival

    def ask_for(self, ask: ms.Ask, steps: int, now: float) -> Shipped | None:
        """Remember the ask, or answer it once more."""
        if self.asked_at is None:
            self.asked_at = steps
        if self.shipped is not None and self.shipped.update.round == ask.round:
            # The answer was lost with a link: the very same bytes.
            return Shipped(replace(self.shipped.update, held_seconds=0.0), self.shipped.payload)
        self.ask = ask, now
        return None

    def forget_ask(self, round: ms.RoundId) -> None:
        if self.ask is not None and self.ask[0].round == round:
            self.ask = None

    def close(self, round: ms.RoundId) -> None:
        """The round takes no update any more: one that came late was not merged, its progress goes into a later one."""
        self.forget_ask(round)
        if self.shipped is not None and self.shipped.update.round == round:
            self.shipped = None

    def carries_too_much(self, steps: int, sync_every: int) -> bool:
        """Its progress is to be given up; never while some of it may be merged."""
        # What nobody asked for could not be merged: while the syncer was away, or waited for others when it came back.
        if self.shipped is not None or self.cut is not None or self.asked_at is None:
            return False
        return steps - max(self.accounted_steps, self.asked_at) > _CARRY_LIMIT * sync_every

    def take(self, *, gives_up: bool) -> Settled:
        """What has arrived, if something did, becomes the anchor."""
        arrival = self.arrival
        self.arrival = None
        merged = arrival.merged if arrival is not None else None
        if arrival is not None:
            self.anchor = arrival.value
            self.version = arrival.publication.version
            self.digest = arrival.publication.digest
        if merged is not None and self.shipped is merged:
            self.shipped = None
        assert self.version is not None
        return Settled(self.index, self.version, self.digest, merged.update if merged else None, gives_up)

    def start_over(self) -> Settled:
        """Give all progress up, with what is on its way: if it is merged yet, the new value is to keep it."""
        settled = self.take(gives_up=True)
        self.shipped = None
        if self.cut is not None:
            self.cut.is_void = True
        return settled

    def encoded(self, payload: Any) -> Shipped:
        cut = self.cut
        self.cut = None
        assert cut is not None
        assert cut.update is not None
        self.forget_ask(cut.ask.round)  # asked again, on a new link, on which the answer now goes
        cut.anchor = cut.live = None  # the caller may keep the cut, but its tensors are no longer needed
        shipped = Shipped(cut.update, payload)
        if cut.is_void or not cut.update.steps:
            return shipped.without_steps()
        self.shipped = shipped
        return shipped
