"""Checks the shard count, memory and disk space before anything is allocated or written."""

from __future__ import annotations

import contextlib
import json
import shutil
from pathlib import Path

import psutil

from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.core.shards import COORDINATOR, fragments_of
from hf_diloco.errors import ConfigError, Setting
from hf_diloco.syncer.disk.rollback import fallback_step
from hf_diloco.syncer.disk.run_directory import RunDirectory
from hf_diloco.syncer.disk.saved_run import History, SavedRun

_CGROUP_LIMITS = ("/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes")


def checkpoint_bytes_per_parameter(config: SyncerConfig) -> int:
    """Return the checkpoint size in bytes per parameter: two fp32 copies, plus the outer momentum if it is used."""
    has_momentum = config.expected_learners > 1 if config.outer_momentum is None else config.outer_momentum > 0
    return 12 if has_momentum else 8


def state_bytes_per_parameter(config: SyncerConfig) -> int:
    """Return a shard's persistent memory use per parameter, in bytes."""
    return checkpoint_bytes_per_parameter(config) + (4 if config.on_arrival == "overwrite" else 0)


def memory_limit_bytes() -> int:
    """Return the host's total memory or the container's memory limit, whichever is smaller."""
    limits = [int(psutil.virtual_memory().total)]
    for path in _CGROUP_LIMITS:
        with contextlib.suppress(OSError, ValueError):  # absent, or "max"
            limits.append(int(Path(path).read_text(encoding="ascii")))
    return min(limits)


def check_capacity(layout: FragmentLayout, config: SyncerConfig, shard_index: int, new_directory: Path | None) -> None:
    """Raise ``ConfigError`` if there are more shards than fragments, or a shard lacks memory or disk space.

    Only the minimum requirements are checked. Use ``hf-diloco plan`` to estimate peak usage. ``new_directory`` is the
    directory that the shard's first checkpoint will be written to, or ``None`` to skip the disk space check.
    """
    if config.syncer_shards > layout.num_fragments:
        raise ConfigError(
            Setting("syncer_shards", config.syncer_shards),
            f", but the model has only {layout.num_fragments} fragments. "
            f"Use --syncer-shards {layout.num_fragments} or fewer.",
        )
    owned = fragments_of(shard_index, config.syncer_shards, layout.num_fragments)
    num_parameters = sum(layout.fragments[index].num_parameters for index in owned)
    who = "The syncer" if config.syncer_shards == 1 else f"Syncer shard {shard_index}"
    needed = num_parameters * state_bytes_per_parameter(config)
    limit = memory_limit_bytes()
    if needed > limit:
        raise ConfigError(
            f"{who} needs at least {needed / 1e9:,.2f} GB of memory for {num_parameters:,} parameters, but its host "
            f"has {limit / 1e9:,.2f} GB. Use a larger host, or spread the syncer over more hosts with --syncer-shards."
        )
    if new_directory is None:
        return
    # A checkpoint is written before the previous one is deleted, and the coordinator's last one has every fragment.
    num_written = layout.num_parameters if shard_index == COORDINATOR else num_parameters
    needed = (num_parameters + num_written) * checkpoint_bytes_per_parameter(config)
    if needed > (free := shutil.disk_usage(new_directory).free):
        raise ConfigError(
            f"{who} needs at least {needed / 1e9:,.2f} GB of disk space for two checkpoints, but {new_directory} has "
            f"{free / 1e9:,.2f} GB free. Free disk space or choose another directory."
        )


def check_resharding(config: SyncerConfig, directory: RunDirectory, saved: SavedRun, history: History) -> None:
    """Raise ``ConfigError`` if changing the number of shards would lose state stored only on the old shards."""
    versions = saved.versions
    if saved.is_complete and all(merge.version <= versions[merge.fragment_index] for merge in history.merges):
        return
    previous = saved.run_spec.config.syncer_shards
    if saved.is_complete:  # the run may have been resharded since this checkpoint
        with contextlib.suppress(OSError, ValueError):
            previous = json.loads(directory.config.read_bytes()).get("syncer_shards", 1)
    if previous != config.syncer_shards:
        step = fallback_step(directory) if previous > 1 else None
        fallback = "" if step is None else f" If a shard's directory is lost, add --rollback-to {step} instead."
        raise ConfigError(
            f"Cannot change --syncer-shards from {previous} to {config.syncer_shards}: the run in {directory.path} has "
            f"no checkpoint with all of its fragments and merges. Resume it with --syncer-shards {previous}, stop the "
            f"coordinator with Ctrl-C or SIGTERM while all shards are running, and try again.{fallback}"
        )
