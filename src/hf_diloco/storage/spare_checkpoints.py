"""Deletes the spare checkpoints of a syncer shard whose disk has no room for its next writes.

A run needs only its latest checkpoint. The older regular ones and the hourly ones are points to roll back to, so a run
keeps as many of them as its disk holds. Checkpoints that are kept for another reason have their own links, and stay.
"""

import logging
from collections.abc import Collection
from pathlib import Path

from hf_diloco.storage.checkpoint import checkpoints_by_step, delete_checkpoint
from hf_diloco.storage.checkpoint_schedule import free_bytes_for_short_journal
from hf_diloco.storage.files import free_bytes
from hf_diloco.storage.journal import prune_journal
from hf_diloco.storage.run_directory import RunDirectory

logger = logging.getLogger(__name__)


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
