"""Restores a run from its mirror into a run directory that has no checkpoint."""

import json
import logging
import re
import shutil
import time
from pathlib import Path

from hf_diloco.errors import ConfigError, DiLoCoError, UnsupportedError
from hf_diloco.links.port.learner_ids import LearnerIds
from hf_diloco.storage.files import exists, flush
from hf_diloco.storage.mirror.ownership import claim_mirror, owner_path
from hf_diloco.storage.mirror.store import Manifest, Position, Store, open_mirror
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.run_format import RUN_FORMAT
from hf_diloco.syncer.status.scores import selected_score

logger = logging.getLogger(__name__)

_LOG_EVERY_SECONDS = 30.0
# A run can continue without the checkpoints in these directories.
_CONSEQUENCES = {"before-spike": "its loss spike cannot be undone", "evaluated": "may have lost its best model"}
_TAPE_PART = re.compile(r"tape/[0-9]+-(?P<end>[0-9]+)\.jsonl(\.gz)?")


def holds_run(url: str) -> bool:
    """Return whether a mirror has a copy of a run."""
    return any(position.sequence for position in Store(url).positions())


def restore_if_empty(directory: RunDirectory, url: str | None) -> int | None:
    """Take over the mirror if the directory has no checkpoint, and restore the newest intact copy of its run.

    An interrupted restore continues with the files that it has downloaded.

    Returns:
        The restored global step, or ``None`` if nothing was restored.

    Raises:
        DiLoCoError: The mirror is unreachable or damaged. Starting a new run instead would replace the mirrored one.
    """
    if not url or any(directory.checkpoints.glob("step-*")):
        return None
    store = open_mirror(directory, url)
    owner_path(directory).unlink(missing_ok=True)
    if not holds_run(url):
        if any("/" not in name for name in store.sizes("model")):
            raise ConfigError(f"{url}/model already holds files, but no run. Give --mirror a directory of its own.")
        claim_mirror(store, directory)  # also reports a wrong bucket or missing permissions before training starts
        return None
    staging = directory.path / ".restoring"
    try:
        for position, manifest in store.manifests():
            if _download(store, position, manifest, staging):
                from hf_diloco.syncer.history.continuation import commit_restore  # loads torch, which takes seconds

                generation = claim_mirror(store, directory).generation_number
                commit_restore(staging, generation)
                LearnerIds(staging).skip_lost_ids(num_restores=generation - 1)
                _export_result(RunDirectory(staging, create=False))
                _move_into_place(staging, directory)
                return manifest.outer_step
    except OSError as error:
        raise DiLoCoError(f"The run cannot be restored into {directory.path}: {error}") from error
    raise DiLoCoError(
        f"The mirror {url} has no intact copy of its run. If another syncer is still uploading to it, stop that one "
        "and try again. To start a new run, choose another --mirror."
    )


def _precedes_checkpoint(name: str, manifest: Manifest, staging: Path) -> bool:
    """Return whether a file is a part of the tape that a resume from the downloaded checkpoint does not read."""
    part = _TAPE_PART.fullmatch(name)
    if part is None:
        return False
    (index,) = (path for path in map(Path, manifest.files) if path.match("checkpoints/step-*/checkpoint.json"))
    tape_bytes: int = json.loads((staging / index).read_bytes())["meta"]["facts"]["tape_bytes"]
    return int(part["end"]) <= tape_bytes


def _download(store: Store, position: Position, manifest: Manifest, staging: Path) -> bool:
    if manifest.format > RUN_FORMAT:
        raise UnsupportedError(f"The run in {store.url} has format {manifest.format}. Upgrade hf-diloco to restore it.")
    model = {f"model/{name}": checksum for name, checksum in manifest.model.items()}
    if not all((staging / name).resolve().is_relative_to(staging.resolve()) for name in (*manifest.files, *model)):
        raise DiLoCoError(
            f"{store.url}/{position.key} names a file outside the run directory, so no syncer has written it. Check "
            "who can write to the mirror. To restore the previous copy, remove that manifest from the mirror."
        )
    logger.warning("Restoring step %d from the mirror %s.", manifest.outer_step, store.url)
    wanted = {}
    lost_checkpoints: tuple[str, ...] = ()
    log_at = time.monotonic() + _LOG_EVERY_SECONDS
    for name, checksum in sorted(manifest.files.items()):  # the checkpoint comes before the tape
        if store.download(position.file_key(checksum), staging / name, checksum):
            wanted[name] = checksum
        elif consequence := _CONSEQUENCES.get(name.partition("/")[0]):
            logger.warning("%s is missing or damaged. The run continues, but %s.", name, consequence)
            lost_checkpoints += ("/".join(name.split("/")[:2]) + "/",)
        elif _precedes_checkpoint(name, manifest, staging):
            logger.warning("%s is missing or damaged. The run continues without it, but cannot be replayed.", name)
        else:
            logger.warning("%s is missing or damaged in this copy.", name)
            return False
        if time.monotonic() >= log_at:
            log_at = time.monotonic() + _LOG_EVERY_SECONDS
            logger.warning("Restored %d of %d files.", len(wanted), len(manifest.files))
    wanted = {name: checksum for name, checksum in wanted.items() if not name.startswith(lost_checkpoints)}
    if all(store.download(name, staging / name, checksum) for name, checksum in model.items()):
        wanted |= model
    for path in sorted(staging.rglob("*"), reverse=True):  # files before their directories
        if path.is_file() and str(path.relative_to(staging)) not in wanted:
            path.unlink()  # left by an attempt with another copy
        elif path.is_dir() and not any(path.iterdir()):
            path.rmdir()
        else:
            flush(path)
    return True


def _export_result(download: RunDirectory) -> None:
    """Export the model of a finished run if its mirror may lack it, because no syncer runs for such a run."""
    if not exists(download.status):  # only a finished run's copy has a status
        return
    from hf_diloco.storage.saved_run import latest_run  # these load torch
    from hf_diloco.syncer.export.model_directory import export_checkpoint
    from hf_diloco.syncer.export.selected import export_selected

    status = download.load_status()
    if score := selected_score(status):  # The mirror may still have the last model, which is uploaded first.
        try:
            export_selected(download, status, score)
        except DiLoCoError as error:
            logger.warning("The restored model may be the last one instead of the best one: %s", error)
    if exists(download.model):
        return
    saved = latest_run(download)
    assert saved is not None
    if notice := export_checkpoint(saved, download.model):
        logger.warning("%s", notice)


def _move_into_place(staging: Path, directory: RunDirectory) -> None:
    """Move the checkpoints last, so that the restore is repeated if it is interrupted before."""
    aside = directory.gone_back / f"before-restore-{time.time_ns()}"
    names = {path.name for path in staging.iterdir()} - {directory.checkpoints.name}
    for name in names | {"tape", directory.journal.name, *(kind.name for kind in directory.checkpoint_kinds)}:
        if (directory.path / name).is_file() or any((directory.path / name).glob("*")):
            aside.mkdir(parents=True, exist_ok=True)
            (directory.path / name).rename(aside / name)
    for name in (*names, directory.checkpoints.name):
        (staging / name).replace(directory.path / name)
        flush(directory.path)
    shutil.rmtree(staging)
