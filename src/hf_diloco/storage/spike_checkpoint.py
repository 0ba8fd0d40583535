"""Keeps the last checkpoints from before the first and the newest lasting spike of the loss, in ``before-spike/``.

``spike.json`` names their steps. Each syncer shard links those checkpoints when it writes its next one, before it
deletes any. No disk space is reserved for them, so they are the first to go when the disk fills up.
"""

import errno
import logging
import shutil
from collections.abc import Collection, Sequence
from pathlib import Path

import msgspec

from hf_diloco.protocol.syncer.faults.loss_spikes import Spike
from hf_diloco.storage.checkpoint import checkpoints_by_step, delete_checkpoint
from hf_diloco.storage.files import error_number, link_tree, write_whole
from hf_diloco.storage.migrations.directory import migrate_spikes
from hf_diloco.storage.rollback import all_checkpoints, stored_scale
from hf_diloco.storage.run_directory import RunDirectory

logger = logging.getLogger(__name__)


class SpikeRecord(msgspec.Struct, frozen=True):
    """A spike that has not passed, and the step of the checkpoint that undoes it, if there was one."""

    spike: Spike
    checkpoint_step: int | None = None
    # This identifies the syncer that found the spike.
    incarnation: int = 0
    found_at_step: int = 0

    def checkpoint(self, directory: RunDirectory) -> Path | None:
        """Return that checkpoint, if it still exists."""
        return None if self.checkpoint_step is None else all_checkpoints(directory).get(self.checkpoint_step)


def read_spikes(directory: RunDirectory) -> list[SpikeRecord]:
    """Return the stored records, oldest first, if they are readable."""
    try:
        stored = migrate_spikes(msgspec.json.decode(directory.spike.read_bytes()))
        return msgspec.convert(stored, list[SpikeRecord], str_keys=True)
    except OSError, msgspec.DecodeError:
        return []


def write_spikes(directory: RunDirectory, records: Sequence[SpikeRecord]) -> None:
    """Replace the stored records. A failure is only logged, because it must not end the run."""
    try:
        if not records:
            directory.spike.unlink(missing_ok=True)
        else:
            write_whole(directory.spike, msgspec.json.encode(records).decode() + "\n")
    except OSError as error:
        logger.warning("[syncer] %s cannot be updated: %s", directory.spike, error)


def keep_before_spikes(directory: RunDirectory, outer_steps: Collection[int]) -> None:
    """Make the checkpoints of ``outer_steps`` the only ones that are kept for spikes."""
    kept = checkpoints_by_step(directory.before_spike)
    for step, path in kept.items():
        if step not in outer_steps:
            delete_checkpoint(path)
    for step in set(outer_steps) - kept.keys():
        if source := all_checkpoints(directory).get(step):
            try:
                link_tree(source, directory.before_spike / source.name)
            except OSError as error:
                logger.warning("[syncer] %s, from before the loss spiked, cannot be kept: %s", source, error)


def give_way_on_full_disk(directory: RunDirectory, error: Exception | None = None) -> str | None:
    """Delete a kept checkpoint if the disk has no room for another of its size, and return a warning if so.

    Pass the ``error`` of a write that has failed, because the free space of a disk does not reflect a user's quota.
    """
    is_over_quota = error_number(error) == errno.EDQUOT
    # The older checkpoint undoes both spikes, so it goes last.
    for step, path in sorted(checkpoints_by_step(directory.before_spike).items(), reverse=True):
        if _takes_needed_space(path, is_over_quota=is_over_quota) and delete_checkpoint(path):
            step = stored_scale(directory).step(step)
            return (
                f"The disk of {directory.path} is almost full, so the checkpoint of step {step:,}, from before the "
                "loss spiked, was deleted. Free disk space."
            )
    return None


def _takes_needed_space(checkpoint: Path, *, is_over_quota: bool) -> bool:
    try:
        files = [file.stat() for file in checkpoint.rglob("*.safetensors")]
        free_bytes = 0 if is_over_quota else shutil.disk_usage(checkpoint).free
    except OSError:
        return False
    # Deleting a file frees nothing while another checkpoint links to it.
    return free_bytes < sum(file.st_size for file in files if file.st_nlink == 1)
