"""Creates a new run directory that continues from a checkpoint of another run, which is only read.

A branch inherits the model, the settings, the token counts and the position in the data, but no mirror or evictions.
"""

import shutil
from dataclasses import replace
from pathlib import Path

from hf_diloco.algorithm.codec import digest
from hf_diloco.core.settings import config_from_dict
from hf_diloco.errors import ConfigError, DiLoCoError
from hf_diloco.storage.checkpoint import load_tensors, save_checkpoint
from hf_diloco.storage.files import building, exists, flush
from hf_diloco.storage.fragment_files import fragment_path, group_name
from hf_diloco.storage.rollback import keep_as_hourly
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.saved_run import SavedRun, run_at_step
from hf_diloco.storage.tape import begin_after
from hf_diloco.syncer.history.continuation import branched


def create_branch(parent: RunDirectory, path: Path, step: int, weights: str | None = None) -> SavedRun:
    """Create a run in ``path`` from the checkpoint of ``step``, and return that checkpoint with its counts.

    The parent may be running. The branch has its settings, weights, outer momentum and position in the data, but a run
    id of its own, and neither its mirror nor its secrets. The directory appears only when it is complete.

    Raises:
        ConfigError: ``path`` is in use, or the parent has no checkpoint of that step.
        DiLoCoError: The checkpoint is damaged or incomplete, or the branch cannot be written.
    """
    path = path.resolve()
    if path.is_relative_to(parent.path.resolve()):
        raise ConfigError(f"{path} is inside the run directory {parent.path}. Choose a directory beside it.")
    try:
        if exists(path) and (not path.is_dir() or any(path.iterdir())):
            raise ConfigError(f"{path} already exists. Choose a new directory for the branch.")
        saved = run_at_step(parent, step, weights)
        with building(path) as temporary:
            base = _write_branch(parent, saved, RunDirectory(temporary))
        flush(path.parent)
    except OSError as error:
        raise DiLoCoError(f"The branch cannot be written to {path}: {error}. Choose another directory.") from error
    return base


def _write_branch(parent: RunDirectory, saved: SavedRun, branch: RunDirectory) -> SavedRun:
    branch.upgrade()
    config = config_from_dict(parent.settings_of_run({}))
    branch.write_config(replace(config, mirror=None))
    if exists(parent.epochs):
        shutil.copyfile(parent.epochs, branch.epochs)
    tape_bytes = begin_after(parent.tape, saved.facts.tape_bytes, branch.tape)
    base = branched(parent, saved, branch.read_or_make_run_id(), tape_bytes)
    checkpoint = _copy_checkpoint(base, branch)
    if config.rollback_window_seconds:
        keep_as_hourly(branch, checkpoint)
    flush(branch.path)
    return base


def _copy_checkpoint(base: SavedRun, branch: RunDirectory) -> Path:
    """Link or copy the fragments of all syncer shards into one checkpoint, which can then initialize new shards."""
    infos = [base.info(index) for index in range(base.run_spec.layout.num_fragments)]
    groups = [(group_name(index), base.fragment_file(index)) for index in range(len(infos))]
    groups.extend(base.auxiliary_files().items())
    meta = {**base.meta, "fragments": infos}
    path = save_checkpoint(branch.checkpoints, base.facts.outer_step, groups, meta, base.checkpoint.files)
    for index, info in enumerate(infos):  # a running parent can write the checkpoint of a step a second time
        if digest(load_tensors(fragment_path(path, index))["published"]) != info.digest:
            raise DiLoCoError(f"{base.checkpoint.path} changed while it was copied. Repeat the command.")
    return path
