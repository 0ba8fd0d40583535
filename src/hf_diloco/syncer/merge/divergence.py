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


class DivergenceWatch:
    """Follows the resets and the merges.

    Attributes:
        refusal: What every learner is told once the run has diverged. The syncer then stops.
    """

    def __init__(self, rounds: RoundsView, directory: RunDirectory) -> None:
        self.refusal: ms.Refused | None = None
        self._rounds = rounds
        self._directory = directory
        self._setbacks = Setbacks(rounds.config.sync_every)
        self._found: Divergence | None = None

    def record_merge(self, merge: events.Round) -> None:
        """Count the steps that a merge has secured."""
        self._setbacks.record_progress(sum(one.steps for one in merge.participants) / len(self._rounds.current))

    def record_verdict(self, learner_id: int, update: ms.Update, verdict: Verdict) -> None:
        """Count a rejected update, and set :attr:`refusal` if the run must stop."""
        rounds, setbacks = self._rounds, self._setbacks
        is_fault = verdict.action == "reset" and verdict.discard_reason is DiscardReason.FAULT
        if not is_fault or rounds.phase is not RunPhase.TRAINING or self.refusal is not None:
            return
        # The clock runs on without merges, and the last ones before a reset may have caused it.
        setbacks.record_reset(learner_id, update.steps, min(version.outer_step for version in rounds.current))
        if setbacks.is_hopeless({member.learner_id for member in rounds.members.working}):
            self._found = Divergence(
                num_resets=setbacks.num_resets, first_step=setbacks.first_step, reason=verdict.reason
            )
            remedy = "Lower the learning rate with --lr-scale. The syncer's summary names the last sound checkpoint."
            self.refusal = ms.Refused(reason=f"{self._found} {remedy}", is_final=True, has_diverged=True)

    def describe(self, status: Status) -> None:
        """Add a divergence to a status that has the spikes of the loss."""
        if self._found is None:
            return
        # The cause may be a merge interval older than its effect.
        last_usual = min([self._found.first_step, *(one.last_usual_step for one in [status.lasting_spike] if one)])
        max_step = max(last_usual - self._rounds.config.sync_every, 0)
        stored = named_checkpoints(self._directory)
        self._found.sound_step = max((step for step, (outer, _) in stored.items() if outer <= max_step), default=None)
        status.divergence = self._found
