"""Messages of a merge round, from the request for an update to the new version of the fragment."""

from hf_diloco.protocol.discard_reason import DiscardReason
from hf_diloco.protocol.messages.base import Message
from hf_diloco.protocol.messages.measuring import Stamped
from hf_diloco.protocol.messages.versions import NO_VERSION, CatchUp, RoundId, Rounding, Version


class Ask(Stamped):
    """Asks a learner to send its update for a fragment at the next step boundary."""

    round: RoundId
    fragment_index: int
    version: Version = NO_VERSION  # A diverged learner must hold at least this version before it answers.
    wire_format: str = ""  # The update uses this encoding, or that of `Welcome` if it is empty.
    interval_steps: int = 0  # If links make it longer than H, this learner's updates of a fragment are so far apart.
    asked_at: float | None = None  # The syncer's clock had this time, from which it measures an answer that is late.
    slowdown: float = 1.0  # If its copies are limited, this learner's steps take this many times as long as the run's.


class Update(Stamped):
    """A learner's pseudogradient for one fragment, in reply to :class:`Ask`. The payload is empty if ``steps`` is 0."""

    round: RoundId
    fragment_index: int
    update_id: str  # The id is derived from the learner's incarnation and the round, so a resent update keeps it.
    steps: int  # The update holds this many inner steps, which no earlier merge includes.
    tokens: int
    examples: int = 0
    rate_factor: float = 1.0  # This is the mean damping factor that the learner has really applied to those steps.
    anchor: Version  # The payload is this version's value minus the learner's parameters.
    wire_format: str
    held_seconds: float  # The request waited this long for the step boundary that answered it.
    at_step: int = 0  # This process had completed this many inner steps.
    tokens_trained: int = 0  # The report of those steps may arrive later, or never.
    diverged_at: int | None = None  # If the learner has diverged, its parameters include merges up to this step.
    asked_at: float | None = None  # The learner repeats that of the `Ask`.
    has_new_optimizer: bool = False  # This process started mid-run with neither optimizer state nor a summary.
    found_summary_inflated: bool = False  # It has refused the run's summary as far above its own gradients.
    # The script has set rates in this range for the steps. See learner/optimizer/mean_rate.py.
    min_rate: float = 1.0
    max_rate: float = 1.0


class UpdateRefused(Message):
    """Notifies a learner that its update was invalid and will not be merged."""

    round: RoundId
    fragment_index: int
    reason: str
    start_over: bool  # The learner must discard its local progress and continue from the global parameters.
    discard_reason: DiscardReason = DiscardReason.FAULT  # It reports the discarded tokens with this reason.


class WasReset(Message):
    """Reports when the learner was reset to the global parameters, so that a replay can repeat it."""

    at_step: int  # This process had completed this many inner steps.


class RoundClosed(Message):
    """Notifies learners that a round has closed: pending requests are cancelled and late updates are discarded."""

    round: RoundId
    fragment_index: int
    is_missed: bool = False  # The recipient's update has not arrived. If it does, another `RoundClosed` follows.


class Publication(Stamped):
    """Publishes a new version of a fragment.

    The payload is the fp32 value, or the encoded differences of all merges since ``base``, concatenated in order.

    If ``is_offer`` is set, only the checksum is sent, because the learner may already have the same parameters. If its
    own checksum differs, the learner replies with :class:`NeedFull`.
    """

    fragment_index: int
    version: Version
    base: Version | None  # The payload is relative to this version, if `is_difference` is true.
    merged_updates: tuple[tuple[int, str], ...]  # The fragment includes these last updates, by learner id.
    is_offer: bool = False
    closed_round: RoundId | None  # Unmerged updates up to this round will never be merged.
    # The latest merge had this many learners. This field and the following ones are set with the payload.
    num_participants: int = 0
    wire_format: str = ""  # The value, or the last difference, has this encoding.
    earlier_formats: tuple[str, ...] = ()  # The differences before the last have these formats.
    digest: str = ""  # The learner's copy must have this digest afterwards.
    keeps_local: bool | None = None  # A replay sets this to make the learner repeat the recorded `Applied.keeps_local`.
    catch_up: CatchUp | None = None  # This is set if the payload is made for one learner.
    rounding: Rounding | None = None  # This is set if the payload only approximates the version.
    is_kept: bool = False  # The run is being stopped, so the shard stores the result for the learner's return.

    @property
    def is_difference(self) -> bool:
        """Whether the payload is relative to what the learner holds."""
        return self.rounding.is_difference if self.rounding else self.base is not None


class Applied(Stamped):
    """Acknowledges that the learner has applied a global update."""

    fragment_index: int
    version: Version
    digest: str  # The learner has computed this from its copy.
    at_step: int = 0  # This process had completed this many inner steps.
    keeps_local: bool = False  # The learner has diverged, so only its anchor changed.
    rounding: Rounding | None = None  # The learner repeats that of the `Publication`.


class NeedFull(Message):
    """Requests a full copy of a fragment. Sent when a global update has a mismatched base version or checksum."""

    fragment_index: int
    held: Version | None = None  # If only the base was wrong, a difference from this version is enough.
    digest: str = ""  # After an offer, the learner can add a difference to the parameters with this digest.
