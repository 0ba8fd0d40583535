"""Explains why much of the learners' work does not reach the global model."""

from collections import Counter

from hf_diloco.protocol.discard_reason import DiscardReason
from hf_diloco.storage.status_file import Status

_LOW_SHARE = 0.8
_MIN_INTERVALS = 4  # before that, a single failure loses a large share


def waste_warnings(status: Status) -> list[str]:
    """Return the cause and the remedy for a low share of learners per merge, and for one of merged tokens."""
    return [warning for warning in (status.participation_warning, _lost_tokens_warning(status)) if warning]


def _lost_tokens_warning(status: Status) -> str:
    """Return the main cause and its remedy if few tokens were merged. Tokens that are still pending do not count."""
    tokens = status.tokens
    if not tokens.lost or status.sync_every is None or status.outer_step < _MIN_INTERVALS * status.sync_every:
        return ""
    if (share := tokens.merged / (tokens.merged + tokens.lost)) >= _LOW_SHARE:
        return ""
    reason = _main_reason(status)
    warning = f"Only {share:.0%} of the trained tokens were merged, mostly because {reason.cause}. {reason.remedy}"
    for learner in status.learners:
        if len(status.learners) > 1 and learner.tokens_lost > tokens.lost / 2:
            warning += f" Learner {learner.learner_id} lost the most."
    return warning


def _main_reason(status: Status) -> DiscardReason:
    lost: Counter[DiscardReason] = Counter()
    for learner in status.learners:
        for value, num_tokens in learner.tokens_lost_by_reason.items():
            lost[DiscardReason.parse(value)] += num_tokens
    # Learners that left long ago have no row, and a row may lack its reasons.
    lost[DiscardReason.UNKNOWN] += round(status.tokens.lost) - lost.total()
    return max(lost, key=lambda reason: lost[reason])
