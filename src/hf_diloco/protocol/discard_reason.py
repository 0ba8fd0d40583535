"""Why trained steps never reach the global model. The code that discards them records the reason."""

from enum import StrEnum


class DiscardReason(StrEnum):
    """A reason for lost work. Its value appears in checkpoints, on the event tape and in the status."""

    FAULT = "fault"
    APART = "apart"
    SLOW_LINK = "slow_link"
    UNSTEADY_LINK = "unsteady_link"
    HUNG = "hung"
    STALE = "stale"
    OVERWRITTEN = "overwritten"
    EVICTED = "evicted"
    INTERRUPTED = "interrupted"
    RUN_ENDED = "run_ended"
    MERGES_LOST = "merges_lost"
    UNKNOWN = "unknown"

    @classmethod
    def parse(cls, value: str) -> DiscardReason:
        """Return the reason with a stored value, or ``UNKNOWN`` if it is from a later release."""
        return next((reason for reason in cls if reason.value == value), cls.UNKNOWN)

    @property
    def cause(self) -> str:
        """A clause that follows "because"."""
        return _EXPLANATIONS[self][0]

    @property
    def remedy(self) -> str:
        """What the user can do about it, in whole sentences."""
        return _EXPLANATIONS[self][1]


_EXPLANATIONS = {
    DiscardReason.FAULT: ("faulty learners were reset", "Check their learning rate, data and hardware."),
    DiscardReason.APART: (
        "a learner trained apart from the others for too long to be averaged before the end",
        "This follows an outage or a long download, and is no fault of the machine.",
    ),
    DiscardReason.SLOW_LINK: (
        "a link was too slow to deliver the updates in time",
        "Use a faster link, or train fewer parameters, as with LoRA.",
    ),
    DiscardReason.UNSTEADY_LINK: (
        "connections kept breaking before an update arrived",
        "Check the network, and any proxy that limits the duration of a connection.",
    ),
    DiscardReason.HUNG: ("a learner stopped making progress", "See its log."),
    DiscardReason.STALE: (
        "updates kept missing their merges",
        "If a link is slow, leave --wire-format and --max-grace-seconds unset.",
    ),
    DiscardReason.OVERWRITTEN: (
        "the run has --on-arrival overwrite",
        "A run with --on-arrival carry keeps the steps that are taken during a merge.",
    ),
    DiscardReason.EVICTED: ("learners were evicted before their steps were merged", "`hf-diloco status` says why."),
    DiscardReason.INTERRUPTED: (
        "learners ended before their steps were merged",
        "Stop them with SIGTERM and allow them more --shutdown-seconds, or lower --sync-every.",
    ),
    DiscardReason.RUN_ENDED: (
        "the run ended before a learner had delivered its steps",
        "To wait longer for it, raise --finish-wait-seconds.",
    ),
    DiscardReason.MERGES_LOST: (
        "the syncer could not restore its latest merges",
        "If it was restored from a mirror, lower --mirror-every-seconds.",
    ),
    DiscardReason.UNKNOWN: ("of a cause that was not recorded", "`hf-diloco report` lists the incidents."),
}
