"""Follows a spike of the training loss until it has passed, and chooses the checkpoint that would undo it."""

import logging
import math
from collections.abc import Callable, Mapping
from typing import NamedTuple

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.ancestry import Ancestry
from hf_diloco.protocol.step_scale import StepScale
from hf_diloco.protocol.syncer.faults.loss_spikes import Datasets, RecoveryDetector, Spike, SpikeDetector
from hf_diloco.storage.rollback import Rollback, fallback_step, last_rollback, named_checkpoints
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.saved_run import Facts
from hf_diloco.storage.spike_checkpoint import SpikeRecord, give_way_on_full_disk, read_spikes, write_spikes
from hf_diloco.storage.status_file import LastingSpike, Status
from hf_diloco.storage.tape import Tape

logger = logging.getLogger(__name__)

_CHECK_DISK_EVERY_SECONDS = 1.0


class _Lasting(NamedTuple):
    record: SpikeRecord
    recovery: RecoveryDetector


class SpikeWatch:
    """Holds the first and the newest spike that have not passed, across restarts.

    Undoing the first also undoes later ones, but the first may be only harder data. Must only be used from the event
    loop thread.
    """

    def __init__(self, config: SyncerConfig, tape: Tape, directory: RunDirectory) -> None:
        self.detector = SpikeDetector()  # Each checkpoint stores its recent losses.
        self._config = config
        self._tape = tape
        self._directory = directory
        self._scale: Callable[[], StepScale] = StepScale
        self._incarnation = 0
        self._num_spikes = 0
        self._found: Spike | None = None
        self._found_at_step = 0
        self._lasting: list[_Lasting] = []
        self._last_rollback = Rollback()
        self._disk_warning: str | None = None
        self._check_disk_at = -math.inf

    def begin(
        self, ancestry: Ancestry, incarnation: int, facts: Facts | None, scale: Callable[[], StepScale] = StepScale
    ) -> None:
        """Take over the spikes of an earlier syncer, unless the run has since returned to a step before them.

        ``facts`` describes the checkpoint from which the run resumes, if any. ``scale`` names the steps.
        """
        if facts:
            self.detector = SpikeDetector(facts.recent_losses, facts.loss_datasets)
        self._incarnation, self._scale = incarnation, scale
        self._last_rollback = last_rollback(self._directory)
        records = [record for record in read_spikes(self._directory) if facts and not _is_undone(record, ancestry)]
        self._follow([_Lasting(record, RecoveryDetector(record.spike)) for record in records])

    def _follow(self, lasting: list[_Lasting]) -> None:
        self._lasting = lasting
        write_spikes(self._directory, [one.record for one in lasting])

    def record_losses(self, outer_step: int, losses: Mapping[int, float | None], datasets: Datasets) -> None:
        """Take the latest loss and the dataset of each connected learner after a merge."""
        lasting = [one for one in self._lasting if not one.recovery.add(losses, datasets)]
        if len(lasting) < len(self._lasting):
            step = self._scale().step(outer_step)
            logger.info("[syncer · step %d] The training loss has recovered from a spike.", step)
            self._follow(lasting)
        if spike := self.detector.add(outer_step, losses, datasets):
            self._num_spikes += 1
            self._found = self._found or spike
            self._found_at_step = outer_step

    @property
    def kept_steps(self) -> tuple[int, ...]:
        """The steps of the checkpoints that no syncer shard may delete."""
        return tuple(record.checkpoint_step for record, _ in self._lasting if record.checkpoint_step is not None)

    def poll(self, now: float) -> None:
        """Warn of a new spike and choose its checkpoint, or give that up if the disk is full.

        Call this only while no checkpoint is being written, because one in progress could delete the chosen one.
        """
        if (spike := self._found) is not None:
            self._found = None
            self._add(SpikeRecord(spike, self._step_before(spike), self._incarnation, self._found_at_step))
            self._tape.warn(
                f"The training loss of the run has risen from {spike.usual_loss:.3g} to {spike.loss:.3g} since step "
                f"{self._scale().step(spike.last_usual_step):,}. {self._advice()}"
            )
        if self._lasting and now >= self._check_disk_at:
            self._check_disk_at = now + _CHECK_DISK_EVERY_SECONDS
            self.make_room()
        if warning := self._disk_warning:
            self._disk_warning = None
            self._tape.warn(warning)

    def _add(self, record: SpikeRecord) -> None:
        undoable = [one for one in self._lasting if one.record.checkpoint(self._directory)]
        if not undoable or _is_separate(record, undoable[-1].record):
            undoable[1:] = [_Lasting(record, RecoveryDetector(record.spike))]
        self._follow(undoable)

    def make_room(self, error: Exception | None = None) -> None:
        """Give up a checkpoint if the disk is full. The tape may be blocked, so :meth:`poll` records the warning."""
        self._disk_warning = give_way_on_full_disk(self._directory, error) or self._disk_warning

    def _step_before(self, spike: Spike) -> int | None:
        # The cause may be a sync interval older than its effect on the losses.
        max_step = max(spike.last_usual_step - self._config.sync_every, 0)
        # A mirror can only store a checkpoint that has the fragments of all syncer shards.
        if self._config.mirror and (step := fallback_step(self._directory, max_step)):
            return step
        steps = [step for step, _ in named_checkpoints(self._directory).values() if step <= spike.last_usual_step]
        # After a restore, the only checkpoint may be later than `max_step`.
        return max((step for step in steps if step <= max_step), default=min(steps, default=None))

    def _advice(self) -> str:
        if (step := self._lasting[-1].record.checkpoint_step) is None:
            return "No checkpoint from before that is left. To keep older ones, raise --rollback-window-seconds."
        advice = (
            "If it does not recover, and the data has not become harder, stop the run and resume it with "
            f"--rollback-to {self._scale().step(step)}. That checkpoint is kept until the loss has recovered."
        )
        if self._config.mirror and step and fallback_step(self._directory, step) != step:
            advice += " It is spread over the syncer shards, so the mirror has no copy of it."
        return advice

    def describe(self, status: Status) -> None:
        """Add the spikes to a status."""
        status.loss_spikes = self._num_spikes
        described = (self._describe(one.record) for one in self._lasting)
        status.lasting_spike = next(described, None)
        status.later_spike = next(described, None)

    def _describe(self, record: SpikeRecord) -> LastingSpike:
        rollback, step = self._last_rollback, record.checkpoint_step
        return LastingSpike(
            usual_loss=record.spike.usual_loss,
            loss=record.spike.loss,
            last_usual_step=record.spike.last_usual_step,
            checkpoint_step=record.checkpoint_step if record.checkpoint(self._directory) else None,
            repeats_rollback=rollback.number > 0 and step is not None and rollback.step == self._scale().step(step),
        )


def _is_undone(record: SpikeRecord, ancestry: Ancestry) -> bool:
    later_forks = [fork for fork in ancestry.forks if fork.incarnation > record.incarnation]
    return any(fork.outer_step <= record.spike.last_usual_step for fork in later_forks)


def _is_separate(record: SpikeRecord, previous: SpikeRecord) -> bool:
    """Return whether a spike has its own checkpoint, and is not the previous one, found again after a restart."""
    has_later_checkpoint = (record.checkpoint_step or 0) > (previous.checkpoint_step or 0)
    return has_later_checkpoint and record.spike.last_usual_step > previous.found_at_step
