"""Carries out ``hf-diloco stop``: the learners merge their steps and leave before the syncer stops.

A learner that is offline during the stop keeps training. The resumed run continues from its own step, not from that
learner's.
"""

import logging
import math

from hf_diloco.protocol.syncer.ending.stages import RunPhase
from hf_diloco.storage.stop_request import StopRequest
from hf_diloco.storage.tape import Tape
from hf_diloco.syncer.run import RunCoordinator

logger = logging.getLogger(__name__)

_READ_EVERY_SECONDS = 1.0


class Suspension:
    """Watches for a request to stop the run. One that was meant for an earlier syncer is discarded."""

    def __init__(self, request: StopRequest) -> None:
        request.clear()
        self._request = request
        self._read_at = -math.inf
        self._seconds: float | None = None
        self._deadline = math.inf
        self._is_passed_on = True

    def is_overdue(self, now: float) -> bool:
        """Return whether a request has run out of time. Unlike :meth:`poll`, this may be called in any wait."""
        self._read(now)
        return now >= self._deadline

    def repeat(self) -> None:
        """Pass the request on again, if there is one, because the run was resumed."""
        self._is_passed_on = False

    def poll(self, run: RunCoordinator | None, tape: Tape, now: float) -> bool:
        """Pass a new request on to the learners, and return whether the syncer should stop now, for any reason."""
        if run is not None and run.divergence.refusal is not None:
            return True
        self._read(now)
        if self._seconds is None:
            return False
        if run is None:
            return True
        if not self._is_passed_on:
            self._is_passed_on = True
            run.suspend(self._deadline)
        awaited = _awaited_learners(run, now)
        if now < self._deadline:
            is_settled = not awaited and not run.evaluations.final.awaits_model and not run.writes.pauses_merges
            return is_settled and run.view.phase in (RunPhase.TRAINING, RunPhase.FINISHED)
        if awaited:
            tape.warn(f"The run stops without learners {awaited}, which have not left in {self._seconds:g} s.", awaited)
        return True

    def _read(self, now: float) -> None:
        if now < self._read_at + _READ_EVERY_SECONDS:
            return
        self._read_at = now
        seconds = self._request.read()
        if seconds is None or seconds == self._seconds:
            return
        logger.warning("[syncer] Stopping the run. The learners have %g s to merge their steps.", seconds)
        self._seconds = seconds
        self._deadline = now + seconds
        self._is_passed_on = False


def _awaited_learners(run: RunCoordinator, now: float) -> list[int]:
    """Return the learners that are connected, upload a best model, or have just lost their connection."""
    members = run.view.members
    returning = {who for who in members.may_return(now) if not run.ledger.account(who).has_ended}
    connected = {member.learner_id for member in members.connected()}
    uploading = set(run.score_reports.awaited(now)) if run.view.phase is RunPhase.TRAINING else set()
    return sorted((connected | returning | uploading) - {run.evaluations.final.staying})
