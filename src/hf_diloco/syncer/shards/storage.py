"""Stores the checkpoints, run ID and shard index of a non-coordinator shard on disk."""

import logging
import shutil
from collections.abc import Iterable, Mapping
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import msgspec
from torch import Tensor

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.errors import ConfigError, DiLoCoError
from hf_diloco.protocol import shard_messages as sm
from hf_diloco.storage.checkpoint import load_checkpoint, read_meta, save_checkpoint
from hf_diloco.storage.checkpoint_schedule import CHECKPOINT_BYTES_PER_PARAMETER
from hf_diloco.storage.files import exists, write_whole
from hf_diloco.storage.fragment_files import INCOMING, group_name, owned_groups
from hf_diloco.storage.global_model.state import GlobalState
from hf_diloco.storage.retention import Retention, make_room
from hf_diloco.storage.rollback import all_checkpoints
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.saved_run import archive_newer_checkpoints

logger = logging.getLogger(__name__)


class _Identity(msgspec.Struct):
    run_id: str
    shard_index: int


class ShardCheckpoint(NamedTuple):
    """The location and metadata of a shard's checkpoint."""

    path: Path
    outer_step: int
    tape_bytes: int  # size of the coordinator's tape when it was started
    fragments: dict[int, sm.FragmentInfo]


class ShardStorage:
    """Reads and writes a shard directory. Raises ``ConfigError`` if it belongs to a coordinator or another shard."""

    def __init__(self, directory: RunDirectory, shard_index: int) -> None:
        self.directory = directory
        self.incoming = directory.path / INCOMING
        self.run_id: str | None = None
        self._shard_index = shard_index
        self._identity = directory.path / "shard.json"
        if directory.has_tape:
            raise ConfigError(f"{directory.path} is a coordinator's run directory. Choose another --shard-dir.")
        if not exists(self._identity):
            return
        try:
            identity = msgspec.json.decode(self._identity.read_bytes(), type=_Identity)
        except (OSError, msgspec.DecodeError) as error:
            raise ConfigError(f"{self._identity} cannot be read: {error}. Restore it from a backup.") from error
        if identity.shard_index != shard_index:
            raise ConfigError(
                f"{directory.path} belongs to syncer shard {identity.shard_index}, not shard {shard_index}. "
                "Correct --index or --shard-dir."
            )
        self.run_id = identity.run_id

    def find(self, assign: sm.Assign) -> ShardCheckpoint | None:
        """Return the newest intact checkpoint from which this shard's assigned fragments can be restored."""
        paths = all_checkpoints(self.directory)
        for outer_step, path in sorted(paths.items(), reverse=True):
            try:
                meta = read_meta(path)
                fragments = msgspec.convert(meta["fragments"], dict[int, sm.FragmentInfo], str_keys=True)
                if _can_restore(fragments, assign):
                    load_checkpoint(path)
                    return ShardCheckpoint(path, outer_step, meta["tape_bytes"], fragments)
            except (DiLoCoError, KeyError, msgspec.ValidationError) as error:
                logger.warning("Skipping the checkpoint %s: %s", path, error)
        return None

    def set_aside_after(self, outer_step: int) -> None:
        """Archive the checkpoints after ``outer_step``, which are either damaged or obsolete after a rollback."""
        # The journal of a damaged checkpoint is still needed.
        archive_newer_checkpoints(self.directory, outer_step, with_journal=False)

    def adopt(self, run_id: str, assign: sm.Assign, paths: Mapping[int, Path]) -> ShardCheckpoint:
        """Create a checkpoint from files downloaded from the coordinator."""
        assert assign.seed is not None
        write_whole(self._identity, msgspec.json.encode(_Identity(run_id, self._shard_index)).decode() + "\n")
        self.run_id = run_id
        groups = [(group_name(index), path) for index, path in paths.items()]
        checkpoint = self._write(assign.seed, groups, assign.committed)
        shutil.rmtree(self.incoming, ignore_errors=True)
        return checkpoint

    def save(self, command: sm.Save, state: GlobalState, config: SyncerConfig, earlier: Path) -> ShardCheckpoint:
        """Write the checkpoint after ``earlier`` while merges continue, then delete old checkpoints and journals."""
        num_owned = state.num_owned_parameters
        retention = Retention(
            self.directory, config, command.outer_step, command.scale, command.spike_steps, command.is_hourly
        )
        retention.before_write()
        make_room(self.directory, earlier, num_owned, CHECKPOINT_BYTES_PER_PARAMETER * num_owned)
        written: dict[int, sm.FragmentInfo] = {}
        with closing(owned_groups(state, written)) as groups:
            checkpoint = self._write(command, groups, written)
        # After a rollback, the shard may have loaded a later checkpoint in which its fragments had not changed yet.
        self.set_aside_after(command.outer_step)
        retention.after_write(num_owned)
        make_room(self.directory, checkpoint.path, num_owned)
        return checkpoint

    def _write(
        self,
        at: sm.Save | sm.Seed,
        groups: Iterable[tuple[str, Mapping[str, Tensor] | Path]],
        fragments: dict[int, sm.FragmentInfo],
    ) -> ShardCheckpoint:
        meta = {"tape_bytes": at.tape_bytes, "fragments": fragments}
        path = save_checkpoint(self.directory.checkpoints, at.outer_step, groups, meta, {})
        return ShardCheckpoint(path, at.outer_step, at.tape_bytes, fragments)


def _can_restore(stored: Mapping[int, sm.FragmentInfo], assign: sm.Assign) -> bool:
    """Return whether a checkpoint is usable. An outdated one is used only if the coordinator has no newer copy."""
    return stored.keys() == assign.committed.keys() and all(
        stored[index].has_value_of(committed)
        or (assign.seed is None and stored[index].version.outer_step < committed.version.outer_step)
        for index, committed in assign.committed.items()
    )
