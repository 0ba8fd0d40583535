"""Decides which checkpoints a syncer shard keeps when it writes a new one.

A run needs only its latest checkpoint. The older regular ones and the hourly ones are points to roll back to, so a run
keeps as many of them as its disk holds. Checkpoints that are kept for another reason have their own links, and stay.
"""

import logging
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.step_scale import StepScale
from hf_diloco.storage.checkpoint import checkpoints_by_step, delete_checkpoint, prune_checkpoints, step_name
from hf_diloco.storage.checkpoint_schedule import free_bytes_for_short_journal
from hf_diloco.storage.files import free_bytes, link_tree
from hf_diloco.storage.journal import prune_journal
from hf_diloco.storage.rollback import keep_as_hourly
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.spike_checkpoint import keep_before_spikes

logger = logging.getLogger(__name__)


class Retention(NamedTuple):
    """What a syncer shard keeps when it writes the checkpoint of ``outer_step``."""

    directory: RunDirectory
    config: SyncerConfig
    outer_step: int
    scale: StepScale
    spike_steps: tuple[int, ...]
    is_hourly: bool

    def before_write(self) -> None:
        """Link the checkpoints from before new spikes, which the write may replace or delete."""
        keep_before_spikes(self.directory, {*checkpoints_by_step(self.directory.before_spike), *self.spike_steps})

    def after_write(self, num_owned_parameters: int, spared_journals: Collection[range] = ()) -> None:
        """Link the new checkpoint wherever it is to be kept, and then delete old checkpoints and journals."""
        directory, config, scale = self.directory, self.config, self.scale
        path = directory.checkpoints / step_name(self.outer_step)
        # After a rollback, the new checkpoint was linked from the kept one, so that is only released now.
        keep_before_spikes(directory, self.spike_steps)
        # The first checkpoint after each multiple of `save_every` is exempt from regular pruning.
        every, last_kept = config.save_every, max(checkpoints_by_step(directory.joint), default=0)
        if every and scale.step(self.outer_step) // every > scale.step(last_kept) // every:
            link_tree(path, directory.joint / path.name)
            prune_checkpoints(directory.joint, config.keep_checkpoints)
        if self.is_hourly:
            keep_as_hourly(directory, path)
        prune_checkpoints(directory.checkpoints, config.keep_checkpoints)
        prune_journal(directory.journal, directory.checkpoints, num_owned_parameters, spared_journals)


def make_room(
    directory: RunDirectory,
    latest: Path,
    num_owned_parameters: int,
    checkpoint_bytes: int = 0,
    spared_journals: Collection[range] = (),
) -> None:
    """Delete checkpoints that precede ``latest``, until a journal and a checkpoint of ``checkpoint_bytes`` fit.

    The regular ones go first, because the next checkpoint replaces one of them anyway.
    """
    needed_bytes = checkpoint_bytes + free_bytes_for_short_journal(num_owned_parameters)
    for kind in (directory.checkpoints, directory.hourly):
        for path in checkpoints_by_step(kind).values():
            if path.name < latest.name and free_bytes(directory.path) < needed_bytes:
                logger.info("The disk has no room to keep the checkpoint %s.", path)
                delete_checkpoint(path)
                prune_journal(directory.journal, directory.checkpoints, num_owned_parameters, spared_journals)
