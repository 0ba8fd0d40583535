"""Stops a run whose recipe diverges. ``protocol/syncer/faults/setbacks.py`` has the rule."""

from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.discard_reason import DiscardReason
from hf_diloco.protocol.syncer.ending.stages import RunPhase
from hf_diloco.protocol.syncer.faults.detection import Verdict
from hf_diloco.protocol.syncer.faults.setbacks import Setbacks
from hf_diloco.protocol.syncer.view import RoundsView
from hf_diloco.storage import events
from hf_diloco.storage.rollback import named_checkpoints
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.status_file import Divergence, Status
from hf_diloco.storage.tape import Tape


class DivergenceWatch:
    """Follows the resets and the merges, and records each change of :attr:`setbacks` on the tape."""

    def __init__(self, setbacks: Setbacks, rounds: RoundsView, tape: Tape, directory: RunDirectory) -> None:
        self.setbacks = setbacks
        self._rounds = rounds
        self._tape = tape
        self._directory = directory

    @property
    def refusal(self) -> ms.Refused | None:
        """What every learner is told once the run has diverged. The syncer then stops."""
        if not self.setbacks.stop_reason:
            return None
        remedy = "Lower the learning rate with --lr-scale. The syncer's summary names the last sound checkpoint."
        return ms.Refused(reason=f"{self._divergence()} {remedy}", is_final=True, has_diverged=True)

    def _divergence(self) -> Divergence:
        setbacks = self.setbacks
        return Divergence(num_resets=setbacks.num_resets, first_step=setbacks.first_step, reason=setbacks.stop_reason)

    def record_merge(self, merge: events.Round) -> None:
        """Count the steps that a merge has secured."""
        num_steps = sum(one.steps for one in merge.participants) / len(self._rounds.current)
        self._store(self.setbacks.after_progress(num_steps))

    def record_verdict(self, learner_id: int, update: ms.Update, verdict: Verdict) -> None:
        """Count a rejected update, and decide whether the run must stop."""
        rounds = self._rounds
        is_fault = verdict.action == "reset" and verdict.discard_reason is DiscardReason.FAULT
        if not is_fault or rounds.phase is not RunPhase.TRAINING or self.setbacks.stop_reason:
            return
        # The clock runs on without merges, and the last ones before a reset may have caused it.
        merged_step = min(version.outer_step for version in rounds.current)
        setbacks = self.setbacks.after_reset(learner_id, update.steps, merged_step)
        if setbacks.is_hopeless({member.learner_id for member in rounds.members.working}, rounds.config.sync_every):
            setbacks = setbacks._replace(stop_reason=verdict.reason)
        self._store(setbacks)

    def _store(self, setbacks: Setbacks) -> None:
        if setbacks != self.setbacks:
            self._tape.record(events.SetBack(setbacks=setbacks), durable=bool(setbacks.stop_reason))
            self.setbacks = setbacks

    def describe(self, status: Status) -> None:
        """Add a divergence to a status that has the spikes of the loss."""
        if not self.setbacks.stop_reason:
            return
        found = status.divergence = self._divergence()
        # The cause may be a merge interval older than its effect.
        last_usual = min([found.first_step, *(one.last_usual_step for one in [status.lasting_spike] if one)])
        max_step = max(last_usual - self._rounds.config.sync_every, 0)
        stored = named_checkpoints(self._directory)
        found.sound_step = max((step for step, (outer, _) in stored.items() if outer <= max_step), default=None)
