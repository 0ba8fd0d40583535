"""Uploads one copy of a run to its mirror: the files first, then the manifest, and then deletes older copies."""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import threading
import time
from pathlib import Path

import msgspec

from hf_diloco.config import split_address
from hf_diloco.errors import DiLoCoError
from hf_diloco.links.port.route import join_address
from hf_diloco.syncer.disk import tape_parts
from hf_diloco.syncer.disk.files import link_or_copy, link_tree
from hf_diloco.syncer.disk.run_directory import RunDirectory
from hf_diloco.syncer.disk.run_format import RUN_FORMAT
from hf_diloco.syncer.mirror.store import Manifest, Position, Store, checksum_of

# A list of what is uploaded, so that a secret or a user's file in the run directory never is.
_SMALL_FILES = ("config.json", "format.json", "run-id", "epochs", "learner_ids.json", "rollback.json", "evicted/*")
_NUM_KEPT = 2  # manifests, so that a restore survives one upload by the old host


class MirrorTakenError(DiLoCoError):
    """The mirror belongs to another run, or to a newer copy of this one."""


class Uploader:
    """Writes a run directory to its mirror. Methods raise ``DiLoCoError`` or ``OSError``, and may then be retried."""

    def __init__(self, store: Store, directory: RunDirectory) -> None:
        self.newest: Manifest | None = None
        self.cancelled = threading.Event()  # ends an upload after its current file
        self._store = store
        self._directory = directory
        self._staging = directory.path / ".mirroring"
        self._uploaded: set[str] = set()  # keys of the files that are known to be complete
        self._checksums: dict[tuple[int, int, int], str] = {}  # by inode, size and modification time

    def announce(self) -> Position:
        """Check that the mirror is still this directory's, and publish the address. Return the last position."""
        store, directory = self._store, self._directory
        own = Position.load(directory)
        kept = list(itertools.islice(store.manifests(), _NUM_KEPT))
        if kept and kept[0][1].run_id != directory.read_or_make_run_id():
            raise MirrorTakenError(f"The mirror {store.url} holds another run. Restart with another --mirror.")
        if max(store.positions(), default=own) > own and (own.generation or kept):
            raise MirrorTakenError(
                f"Another syncer has taken over the mirror {store.url}, so {directory.path} is an outdated copy of the "
                "run. Stop this syncer. To continue from the mirror, start it with an empty --run-dir."
            )
        self.newest = kept[0][1] if kept else None
        self._uploaded |= {at.file_key(checksum) for at, manifest in kept for checksum in manifest.files.values()}
        own = own if own.generation else store.claim(directory)
        if address := _advertised_address(directory):
            store.write("address", f"{address}\n".encode())
        return own

    def upload(self, checkpoint: Path, outer_step: int, tape_bytes: int, *, is_finished: bool = False) -> None:
        """Upload a checkpoint that has all fragments, the tape up to ``tape_bytes``, and a finished run's model."""
        try:
            began_at = time.time()
            self._stage(checkpoint, tape_bytes, is_finished=is_finished)
            position = self.announce()
            files = self._describe(self._staging)
            for name, checksum in files.items():
                if self.cancelled.is_set():
                    return
                if (key := position.file_key(checksum)) not in self._uploaded:
                    self._store.write(key, self._staging / name)
                    self._uploaded.add(key)
        finally:
            shutil.rmtree(self._staging, ignore_errors=True)
        run_id = self._directory.read_or_make_run_id()
        manifest = Manifest(format=RUN_FORMAT, run_id=run_id, outer_step=outer_step, time=began_at, files=files)
        self._commit(manifest)
        if is_finished:  # after the checkpoint, from which the model can be exported again
            self._upload_model(manifest)
        self._prune()

    def _upload_model(self, manifest: Manifest) -> None:
        manifest.model = self._describe(self._directory.model)
        for name in set(self._store.names("model")) - {Path(name).parts[0] for name in manifest.model}:
            self._store.delete(f"model/{name}")
        for name in manifest.model:
            self._store.write(f"model/{name}", self._directory.model / name)
        self._commit(manifest)

    def _commit(self, manifest: Manifest) -> None:
        last = self.announce()
        position = last._replace(sequence=last.sequence + 1)
        position.save(self._directory)  # first, because a mirror that is ahead of the directory counts as taken over
        self._store.write(position.key, msgspec.json.encode(manifest))
        self.newest = manifest

    def _stage(self, checkpoint: Path, tape_bytes: int, *, is_finished: bool) -> None:
        """Link or copy the files, because the syncer changes and deletes them during a slow upload."""
        directory, staging = self._directory, self._staging
        shutil.rmtree(staging, ignore_errors=True)
        link_tree(checkpoint, staging / directory.checkpoints.name / checkpoint.name)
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

    def _prune(self) -> None:
        store, own = self._store, Position.load(self._directory)
        kept = dict(itertools.islice(store.manifests(), _NUM_KEPT))
        if max(kept, default=None) != own:
            return  # another syncer has taken over since the last check
        generations = {position.generation for position in kept}
        for position in store.positions():  # a generation's manifests come before the generation itself
            if position < own and position.sequence and position not in kept:
                store.delete(position.key)
            elif position < own and position.generation not in generations:
                store.delete(position.generation)
        self._uploaded = {at.file_key(checksum) for at, one in kept.items() for checksum in one.files.values()}
        for key in set(map(own.file_key, store.names(f"{own.generation}/files"))) - self._uploaded:
            store.delete(key)


def _advertised_address(directory: RunDirectory) -> str | None:
    if not directory.advertised.exists() or (listening := directory.read_address()) is None:
        return None
    advertised = directory.advertised.read_text(encoding="utf-8").strip()
    has_port = "]:" in advertised or advertised.count(":") == 1
    return advertised if has_port else join_address(advertised.strip("[]"), split_address(listening)[1])
