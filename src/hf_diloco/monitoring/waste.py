"""Explains why much of the learners' work does not reach the global model."""

from __future__ import annotations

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
    faulty = sum(row.tokens_lost for row in status.learners if row.resets or row.evicted)
    overwritten = sum(row.tokens_overwritten for row in status.learners if not (row.resets or row.evicted))
    interrupted = tokens.lost - faulty - overwritten
    if faulty >= max(overwritten, interrupted):
        cause = "faulty learners were reset. Check their learning rate, data and hardware."
    elif overwritten >= interrupted:
        cause = (
            "merged fragments replaced the learners' unmerged steps. If a link is slow, use a smaller --wire-format or "
            "a higher --sync-every. A run with --on-arrival overwrite loses more than one with --on-arrival carry."
        )
    else:
        cause = (
            "learners ended before their steps were merged. Stop them with SIGTERM and allow them more "
            "--shutdown-seconds, or lower --sync-every."
        )
        if status.syncer_restarts and status.mirror_age_seconds is not None:
            cause += " A restore also loses the steps since the last upload: lower --mirror-every-seconds."
    return f"Only {share:.0%} of the trained tokens were merged, mostly because {cause}"
