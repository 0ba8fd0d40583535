"""Uploads one copy of a run to its mirror: the files first, then the manifest, and then deletes older copies."""

import contextlib
import itertools
import logging
import os
import shutil
import time
from collections.abc import Callable, Collection
from pathlib import Path

import msgspec

from hf_diloco.config import split_address
from hf_diloco.errors import DiLoCoError
from hf_diloco.links.port.address_file import advertised_address
from hf_diloco.storage import tape_parts
from hf_diloco.storage.evaluated import stored_weights
from hf_diloco.storage.files import checksum_of, link_or_copy, link_tree
from hf_diloco.storage.mirror.final_model import inherit_model, upload_model
from hf_diloco.storage.mirror.ownership import Owner, own_position, register_owner
from hf_diloco.storage.mirror.store import Manifest, Position, Store
from hf_diloco.storage.rollback import has_all_fragments
from hf_diloco.storage.run_directory import JOB_NAME, RunDirectory
from hf_diloco.storage.run_format import RUN_FORMAT
from hf_diloco.storage.spike_checkpoint import read_spikes, write_spikes
from hf_diloco.storage.uploaded_model import UPLOADED, link_uploaded

logger = logging.getLogger(__name__)

# A list of what is uploaded, so that a secret or a user's file in the run directory never is.
_SMALL_FILES = (
    "config.json",
    "format.json",
    "run-id",
    "epochs",
    JOB_NAME,
    "learner_ids.json",
    "rollback.json",
    "clock.json",
    "evicted/*",
)
_NUM_KEPT = 2  # manifests, so that a restore survives one upload by the old host


class Uploader:
    """Writes a run directory to its mirror. Methods raise ``DiLoCoError`` or ``OSError``, and may then be retried.

    ``warn`` receives the problems that do not prevent an upload.
    """

    def __init__(self, store: Store, directory: RunDirectory, warn: Callable[[str], None] = logger.warning) -> None:
        self.store = store
        self.newest: Manifest | None = None
        self.owner: Owner | None = None
        self._directory = directory
        self._warn = warn
        self._staging = directory.path / ".mirroring"
        self._uploaded: set[str] = set()  # keys of the files that were once written completely
        self._checksums: dict[tuple[int, int, int], str] = {}  # by inode, size and modification time

    def announce(self) -> Position:
        """Check that the mirror is still this directory's, and publish the address. Return the last position."""
        store, directory = self.store, self._directory
        self.owner = register_owner(store, directory)
        if self.owner.copied_at is not None and store.local_path is not None and not store.local_path.exists():
            raise DiLoCoError(  # creating it again would put the copies on the disk below the mount point
                f"The mirror {store.url} has disappeared. Mount it again, or create the directory to start it again."
            )
        kept = self._kept()
        newest = next(iter(kept.values()), None)
        position = own_position(store, directory, newest)
        self.newest = newest
        self._uploaded |= _file_keys(kept)
        if address := _advertised_address(directory):
            store.write("address", f"{address}\n".encode())
        return position

    def upload(self, checkpoint: Path, outer_step: int, tape_bytes: int, *, is_finished: bool = False) -> None:
        """Upload a checkpoint that has all fragments, the tape up to ``tape_bytes``, and a finished run's model."""
        try:
            began_at = time.time()
            self._stage(checkpoint, tape_bytes, is_finished=is_finished)
            position = self.announce()
            files = self._describe(self._staging)
            sources = {position.file_key(checksum): self._staging / name for name, checksum in files.items()}
            with contextlib.suppress(DiLoCoError):  # reported below, if it lasts
                self._prune(spared=sources)  # what failed uploads have left may take up the room for this one
            self._upload_files(position, sources)
        finally:
            shutil.rmtree(self._staging, ignore_errors=True)
        run_id = self._directory.read_or_make_run_id()
        manifest = Manifest(format=RUN_FORMAT, run_id=run_id, outer_step=outer_step, time=began_at, files=files)
        manifest = inherit_model(manifest, self.newest)
        self._commit(manifest)
        if is_finished:  # after the checkpoint, from which the model can be exported again
            upload_model(self.store, self._directory.model, manifest, self._commit)
        try:
            self._prune()
        except DiLoCoError as error:
            self._warn(
                "Old copies cannot be deleted from the mirror, so it grows with every upload. Allow the syncer to "
                f"delete there (on S3, s3:DeleteObject). {error}"
            )

    def _upload_files(self, position: Position, sources: dict[str, Path]) -> None:
        """Upload files, given by key, until the store lists all of them with their sizes."""
        for _ in range(2):  # an old file may expire while the new ones are uploaded
            lacking = self._lacking(position, sources)
            if not lacking:
                return
            if self._uploaded.intersection(lacking):
                self._warn(
                    f"Files have disappeared from the mirror {self.store.url}, and are uploaded again. Until then it "
                    "cannot be restored. Check that it is mounted, and exempt it from rules that delete old files."
                )
            for key in lacking:
                self.store.write(key, sources[key])
                self._uploaded.add(key)
        if lacking := self._lacking(position, sources):
            raise DiLoCoError(
                f"The mirror {self.store.url} accepted {lacking[0]}, but does not list it with the right size. Check "
                "that the store has free space and that nothing else deletes from it, or resume with another --mirror."
            )

    def _lacking(self, position: Position, sources: dict[str, Path]) -> list[str]:
        sizes = self.store.stored_files(position)
        intact = {key for key in self._uploaded & sources.keys() if sizes.get(key) == sources[key].stat().st_size}
        return [key for key in sources if key not in intact]

    def _commit(self, manifest: Manifest) -> None:
        last = self.announce()
        position = last._replace(sequence=last.sequence + 1)
        position.save(self._directory)  # first, because a mirror that is ahead of the directory counts as taken over
        self.store.write(position.key, msgspec.json.encode(manifest))
        self.newest = manifest
        assert self.owner is not None
        self.owner.copied_at = manifest.time
        self.owner.save(self._directory)

    def _stage(self, checkpoint: Path, tape_bytes: int, *, is_finished: bool) -> None:
        """Link or copy the files, because the syncer changes and deletes them during a slow upload."""
        directory, staging = self._directory, self._staging
        shutil.rmtree(staging, ignore_errors=True)
        # The checkpoint's writer has just put the models that the catalog wants into `evaluated/`.
        for kept in (checkpoint, *(one.path for one in stored_weights(directory.evaluated))):
            link_tree(kept, staging / kept.parent.name / kept.name)
        link_uploaded(directory.evaluated / UPLOADED, staging / directory.evaluated.name / UPLOADED)
        self._stage_spikes(RunDirectory(staging, create=False))
        directory.read_or_make_run_id()
        patterns = (*_SMALL_FILES, *([directory.status.name] if is_finished else []))
        for path in (path for pattern in patterns for path in directory.path.glob(pattern)):
            target = staging / path.relative_to(directory.path)
            target.parent.mkdir(exist_ok=True)
            shutil.copyfile(path, target)
        tape = shutil.copyfile(directory.tape, staging / directory.tape.name)  # before the parts, like any reader
        with tape.open("r+b") as file:
            header = tape_parts.read_header(file)
            file.truncate(max(tape_bytes - header.first_byte, file.tell()))
        source, target = tape_parts.parts_directory(directory.tape), tape_parts.parts_directory(tape)
        target.mkdir()
        for part in tape_parts.list_parts(directory.tape):
            for name in (part.name, f"{part.name}.gz"):
                with contextlib.suppress(FileNotFoundError):  # it was compressed or deleted
                    link_or_copy(source / name, target / name)
                    break

    def _stage_spikes(self, staged: RunDirectory) -> None:
        """Add the checkpoints from before spikes. Files are stored by checksum, so each is uploaded only once."""
        records = read_spikes(self._directory)
        write_spikes(staged, records)
        for record in records:
            checkpoint = record.checkpoint(self._directory)
            if checkpoint is not None and has_all_fragments(checkpoint):
                link_tree(checkpoint, staged.before_spike / checkpoint.name)

    def _describe(self, root: Path) -> dict[str, str]:
        """Return the checksum of each file. Those of old tape parts and frozen weights are computed only once."""
        known, self._checksums = self._checksums, {}
        files = {}
        for path in sorted(path for path in root.rglob("*") if path.is_file()):
            stat = os.stat(path)
            identity = (stat.st_ino, stat.st_size, stat.st_mtime_ns)
            checksum = known.get(identity) if stat.st_nlink > 1 else None  # the inode of a mere copy may be reused
            files[str(path.relative_to(root))] = self._checksums[identity] = checksum or checksum_of(path)
        return files

    def _kept(self) -> dict[Position, Manifest]:
        return dict(itertools.islice(self.store.manifests(), _NUM_KEPT))

    def _prune(self, spared: Collection[str] = ()) -> None:
        """Delete older manifests, and the uploaded files that are neither in a kept manifest nor ``spared``."""
        store, own = self.store, Position.load(self._directory)
        kept = self._kept()
        positions = store.positions()
        if max(positions, default=own) > own:
            return  # another syncer has taken over since the last check
        needed = _file_keys(kept).union(spared)
        self._uploaded &= needed
        generations = {position.generation for position in (own, *kept)}
        for position in positions:
            if position.sequence and position not in kept:
                store.delete(position.key)
        for start in (position for position in positions if not position.sequence):
            for key in sorted(store.stored_files(start).keys() - needed):
                store.delete(key)
            if start.generation not in generations:
                store.release(start.generation)


def _file_keys(manifests: dict[Position, Manifest]) -> set[str]:
    return {at.file_key(checksum) for at, manifest in manifests.items() for checksum in manifest.files.values()}


def _advertised_address(directory: RunDirectory) -> str | None:
    if not directory.advertised.exists() or (listening := directory.read_address()) is None:
        return None
    return advertised_address(directory.advertised.read_text(encoding="utf-8").strip(), split_address(listening)[1])
