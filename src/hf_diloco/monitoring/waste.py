"""Explains why much of the learners' work does not reach the global model."""

from __future__ import annotations

from enum import Enum

from hf_diloco.storage.status_file import Status

_LOW_SHARE = 0.8
_MIN_INTERVALS = 4  # before that, a single failure loses a large share


class _Cause(Enum):
    """Why tokens were lost, with the remedy."""

    RESET = "faulty learners were reset. Check their learning rate, data and hardware."
    OVERWRITTEN = (
        "merged fragments replaced the learners' unmerged steps. If a link is slow, leave --wire-format and "
        "--max-grace-seconds unset. A run with --on-arrival overwrite loses more than one with --on-arrival carry."
    )
    EVICTED = "learners were evicted before their steps were merged."
    INTERRUPTED = (
        "learners ended before their steps were merged. Stop them with SIGTERM and allow them more "
        "--shutdown-seconds, or lower --sync-every."
    )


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
    lost = _lost_tokens_by_cause(status)
    cause = max(lost, key=lambda one: lost[one])
    warning = f"Only {share:.0%} of the trained tokens were merged, mostly because {cause.value}"
    if cause is _Cause.INTERRUPTED and status.syncer_restarts and status.mirror_age_seconds is not None:
        warning += " A restore also loses the steps since the last upload: lower --mirror-every-seconds."
    for learner in status.learners:
        if len(status.learners) > 1 and learner.tokens_lost > tokens.lost / 2:
            warning += f" Learner {learner.learner_id} lost the most."
    return warning


def _lost_tokens_by_cause(status: Status) -> dict[_Cause, float]:
    lost = dict.fromkeys(_Cause, 0.0)
    for learner in status.learners:
        if learner.resets:
            lost[_Cause.RESET] += learner.tokens_lost
            continue
        lost[_Cause.OVERWRITTEN] += learner.tokens_overwritten
        if learner.evicted:
            lost[_Cause.EVICTED] += max(learner.tokens_lost - learner.tokens_overwritten, 0)
    lost[_Cause.INTERRUPTED] = status.tokens.lost - sum(lost.values())
    return lost
