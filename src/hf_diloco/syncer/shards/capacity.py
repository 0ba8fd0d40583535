"""Checks the shard count, memory and disk space before anything is allocated or written."""

import contextlib
import json
import logging
import shutil
from dataclasses import replace
from pathlib import Path

import psutil

from hf_diloco.cgroups import memory_limits
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.errors import ConfigError, Setting
from hf_diloco.protocol.shards import COORDINATOR, fragments_of
from hf_diloco.protocol.syncer.transfers.link_policy import allows_lagging
from hf_diloco.storage.checkpoint_schedule import SHORT_JOURNAL_BYTES_PER_PARAMETER
from hf_diloco.storage.rollback import NUM_HOURLY, named_fallback
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.saved_run import History, SavedRun

logger = logging.getLogger(__name__)

_FP32_BYTES = 4
NUM_EVALUATED = 2  # --eval-every keeps the best model, and the one that is being evaluated.


def checkpoint_bytes_per_parameter(config: SyncerConfig) -> int:
    """Return the checkpoint size in bytes per parameter: two fp32 copies, plus the outer momentum if it is used."""
    if config.outer_optimizer:
        return 16  # assume two state tensors, as in Adam
    has_momentum = config.expected_learners > 1 if config.outer_momentum is None else config.outer_momentum > 0
    return 12 if has_momentum else 8


def state_bytes_per_parameter(config: SyncerConfig) -> int:
    """Return a shard's persistent memory use per parameter, in bytes."""
    return checkpoint_bytes_per_parameter(config) + (4 if config.on_arrival == "overwrite" else 0)


def num_kept_checkpoints(config: SyncerConfig) -> int:
    """Return how many checkpoints a large disk keeps: the regular ones, those of ``save_every``, and hourly ones."""
    num_hourly = NUM_HOURLY if config.rollback_window_seconds else 0
    return config.keep_checkpoints * (2 if config.save_every else 1) + num_hourly


def required_disk_bytes(layout: FragmentLayout, config: SyncerConfig, shard_index: int) -> int:
    """Return the least disk space of a shard, without spare checkpoints, tape, frozen weights or lagging learners."""
    num_owned = _num_owned_parameters(layout, config, shard_index)
    own = num_owned * checkpoint_bytes_per_parameter(config)
    journal = num_owned * _FP32_BYTES  # this much is kept for learners that are behind
    initial = num_owned * _FP32_BYTES if allows_lagging(config) else 0
    num_kept = 1 + (config.keep_checkpoints if config.save_every else 0)
    kept = num_kept * own + journal + initial
    if shard_index != COORDINATOR:
        return kept + own  # a checkpoint is written before the oldest one is deleted
    # With every fragment: the one that is being written, a sharded run's fallback, and the one that is being uploaded.
    num_complete = 1 + (config.syncer_shards > 1) + bool(config.mirror)
    num_complete += NUM_EVALUATED if config.eval_every else 0
    exported = layout.num_parameters * _FP32_BYTES
    return kept + num_complete * layout.num_parameters * checkpoint_bytes_per_parameter(config) + exported


def recommended_disk_bytes(layout: FragmentLayout, config: SyncerConfig, shard_index: int) -> int:
    """Return the disk space with which no merge waits, and a damaged checkpoint can be rebuilt from the one before."""
    journal_bytes_per_parameter = 2 * SHORT_JOURNAL_BYTES_PER_PARAMETER - _FP32_BYTES
    num_owned = _num_owned_parameters(layout, config, shard_index)
    return required_disk_bytes(layout, config, shard_index) + journal_bytes_per_parameter * num_owned


def _num_owned_parameters(layout: FragmentLayout, config: SyncerConfig, shard_index: int) -> int:
    owned = fragments_of(shard_index, config.syncer_shards, layout.num_fragments)
    return sum(layout.fragments[index].num_parameters for index in owned)


def memory_limit_bytes() -> int:
    """Return the host's total memory or the limit of a container or job, whichever is smaller."""
    return min([int(psutil.virtual_memory().total), *(limit.max_bytes for limit in memory_limits())])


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
    num_parameters = _num_owned_parameters(layout, config, shard_index)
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
    needed = required_disk_bytes(layout, config, shard_index)
    if needed > (free := shutil.disk_usage(new_directory).free):
        remedy = "Free disk space or choose another directory."
        if (least := required_disk_bytes(layout, replace(config, keep_checkpoints=1), shard_index)) < needed:
            remedy += f" With --keep-checkpoints 1, it needs {least / 1e9:,.2f} GB."
        raise ConfigError(
            f"{who} needs at least {needed / 1e9:,.2f} GB of disk space for the checkpoints that it keeps and writes, "
            f"but {new_directory} has {free / 1e9:,.2f} GB free. {remedy}"
        )
    num_kept = num_kept_checkpoints(config)
    if free < (num_kept + 1) * num_parameters * checkpoint_bytes_per_parameter(config):
        logger.warning(
            "%s has %.1f GB free, so the run keeps fewer than %d checkpoints to roll back to.",
            new_directory,
            free / 1e9,
            num_kept,
        )


def check_resharding(config: SyncerConfig, directory: RunDirectory, saved: SavedRun, history: History) -> None:
    """Raise ``ConfigError`` if changing the number of shards would lose state stored only on the old shards."""
    if saved.is_complete and all(saved.includes(merge) for merge in history.merges):
        return
    previous = saved.run_spec.config.syncer_shards
    if saved.is_complete:  # the run may have been resharded since this checkpoint
        with contextlib.suppress(OSError, ValueError):
            previous = json.loads(directory.config.read_bytes()).get("syncer_shards", 1)
    if previous != config.syncer_shards:
        step = named_fallback(directory) if previous > 1 else None
        fallback = "" if step is None else f" If a shard's directory is lost, add --rollback-to {step} instead."
        raise ConfigError(
            f"Cannot change --syncer-shards from {previous} to {config.syncer_shards}: the run in {directory.path} has "
            f"no checkpoint with all of its fragments and merges. Resume it with --syncer-shards {previous}, stop the "
            f"coordinator with Ctrl-C or SIGTERM while all shards are running, and try again.{fallback}"
        )
