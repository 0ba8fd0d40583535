"""The reasons for which a run waits, and what the user can do about each. protocol/syncer/waits.py has the rules."""

import math
import shlex
from collections.abc import Collection, Sequence
from datetime import timedelta
from enum import StrEnum
from typing import NamedTuple

_MAX_NAMES = 8


class WaitReason(StrEnum):
    """Why a run does not move on to its next phase. The values are stored in the status and on the tape."""

    START = "start"
    TRAINING = "training"
    QUORUM = "quorum"
    RECONNECTION = "reconnection"
    RESTART = "restart"
    ONLY_READER = "only_reader"
    HELD_DATA = "held_data"
    DELIVERY = "delivery"
    END_OF_EPOCH = "end_of_epoch"
    CONTINUATION = "continuation"
    LAST_STEPS = "last_steps"
    PAUSE = "pause"
    SAVED_WORK = "saved_work"
    FINAL_UPDATES = "final_updates"
    DOWNLOAD = "download"
    EXIT = "exit"

    @property
    def is_normal(self) -> bool:
        """Whether a healthy learner that is at work can cause such a wait."""
        return _WORDINGS[self].is_renewed


class Wait(NamedTuple):
    """One thing that a run waits for.

    Attributes:
        learner_id: The learner that is waited for, or None if any would do.
        reason: What the run expects of it.
        until: When the run stops waiting, unless it hears from the learner before.
    """

    learner_id: int | None
    reason: WaitReason
    until: float = math.inf


class _Wording(NamedTuple):
    action: str
    remedy: str
    # Whether the deadline moves for as long as the learner makes progress.
    is_renewed: bool = False


_EVICT = "To go on without it, run `hf-diloco evict {run_dir} {id}` on the syncer's machine."
_EVICT_WITH_LOSS = "If it is stuck, `hf-diloco evict {run_dir} {id}` ends the wait and discards its unmerged work."
_START_ANY = "Start one if none is starting. To end without it, run `hf-diloco stop {run_dir}` on the syncer's machine."
_READMIT = "Learner {id} is evicted. To let it join again, run `hf-diloco evict {run_dir} {id} --undo`."
_STOP_SYNCER = "The run is saved, so you can stop the syncer."

_WORDINGS = {
    WaitReason.START: _Wording("to join", "Start one, or lower --expected-learners."),
    WaitReason.TRAINING: _Wording(
        "to train the rest", "To stop early, run `hf-diloco stop {run_dir}`.", is_renewed=True
    ),
    WaitReason.QUORUM: _Wording("to complete the quorum", "Start one, or resume with a lower --min-quorum."),
    WaitReason.RECONNECTION: _Wording("to reconnect", "The limit is --heartbeat-timeout-seconds."),
    WaitReason.RESTART: _Wording(
        "to continue the training",
        "Restart that learner. To end without it, run `hf-diloco evict {run_dir} {id}` on the syncer's machine, "
        "or `hf-diloco stop {run_dir}` if no other learner is left.",
    ),
    WaitReason.ONLY_READER: _Wording(
        "to return, because no other learner has its data",
        f"Restart that learner, or start any with that data. {_EVICT}",
    ),
    WaitReason.HELD_DATA: _Wording("to train the rest of its data", _EVICT_WITH_LOSS, is_renewed=True),
    WaitReason.DELIVERY: _Wording("to deliver its work", _EVICT_WITH_LOSS, is_renewed=True),
    WaitReason.END_OF_EPOCH: _Wording("to complete an epoch that may be the last", _EVICT_WITH_LOSS, is_renewed=True),
    WaitReason.CONTINUATION: _Wording("to train the rest", _EVICT_WITH_LOSS, is_renewed=True),
    WaitReason.LAST_STEPS: _Wording("to take its last steps", _EVICT_WITH_LOSS, is_renewed=True),
    WaitReason.PAUSE: _Wording("to end a pause, such as an evaluation", _EVICT_WITH_LOSS, is_renewed=True),
    WaitReason.SAVED_WORK: _Wording("to bring the steps in its checkpoint", f"Restart that learner. {_EVICT}"),
    WaitReason.FINAL_UPDATES: _Wording("to send its last updates", _EVICT_WITH_LOSS, is_renewed=True),
    WaitReason.DOWNLOAD: _Wording("to download the final model", _STOP_SYNCER, is_renewed=True),
    WaitReason.EXIT: _Wording("to download the final buffers and disconnect", _STOP_SYNCER, is_renewed=True),
}


def describe(waits: Sequence[Wait], now: float, run_dir: str, evicted: Collection[int] = ()) -> str:
    """Return the sentences that tell the user about waits of one reason, with their deadline and their remedy.

    An ``evicted`` learner cannot return, so a wait for it is described as one for its replacement.
    """
    wording = _WORDINGS[waits[0].reason]
    awaited = sorted(wait.learner_id for wait in waits if wait.learner_id is not None)
    learner_ids = [learner_id for learner_id in awaited if learner_id not in evicted]
    seconds = max(wait.until for wait in waits) - now
    if seconds >= timedelta.max.total_seconds():
        limit = "There is no time limit."
    else:
        condition = " unless the learner makes progress" if wording.is_renewed else ""
        limit = f"It stops waiting in {timedelta(seconds=max(round(seconds), 0))}{condition}."
    remedy = wording.remedy
    name = _name(learner_ids)
    # As soon as one learner trains again, the run waits for no absent one.
    if waits[0].reason is WaitReason.RESTART and len(learner_ids) > 1:
        name = _name(learner_ids, "any")
        remedy = _START_ANY if seconds == math.inf else remedy.replace("that learner", "one of them")
    if "{id}" in remedy and not learner_ids:
        remedy = f"{_START_ANY} {_READMIT}" if awaited else _START_ANY
    elif "{id}" in remedy and len(learner_ids) > 1:
        remedy += " The same applies to the others."
    remedy = remedy.format(id=min(learner_ids or awaited, default=None), run_dir=shlex.quote(run_dir))
    return f"The run waits for {name} {wording.action}. {limit} {remedy}"


def _name(learner_ids: Sequence[int], quantifier: str = "each") -> str:
    if len(learner_ids) > _MAX_NAMES:
        return f"{quantifier} of {len(learner_ids)} learners"
    if len(learner_ids) > 1:
        return f"{quantifier} of learners {', '.join(map(str, learner_ids))}"
    return f"learner {learner_ids[0]}" if learner_ids else "a learner"
