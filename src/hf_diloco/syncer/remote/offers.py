"""Writes exports and reports for other machines, and keeps their files until they are fetched.

Each is the result of the ordinary command, in a process of its own with one thread and a lower priority. The merges
therefore wait neither for its work nor for its memory to be freed. One command runs at a time.
"""

import contextlib
import os
import secrets
import shutil
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from rich.filesize import decimal

from hf_diloco.errors import DiLoCoError
from hf_diloco.storage.files import free_bytes
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.syncer.remote.requests import Export, OfferedFile, Read, Reply, Report

_CHUNK_BYTES = 1 << 18
_MAX_OFFERS = 2
_KEPT_SECONDS = 3600.0  # after the last request for an offer
_NICENESS = 5
_MAX_ERROR_LENGTH = 2000


@dataclass
class _Offer:
    path: Path
    reply: Future[Reply]
    used_at: float = field(default_factory=time.monotonic)

    def files(self) -> dict[str, Path]:
        """Return the finished files by their checksum."""
        files = self.reply.result().files if self.reply.done() else {}
        return {file.checksum: self.path / name for name, file in files.items()}


class Offers:
    """The files that wait for a download, in ``directory.downloads``. Its methods may be called from any thread."""

    def __init__(self, directory: RunDirectory) -> None:
        self._directory = directory
        self._offers: dict[Export | Report, _Offer] = {}
        self._job = _Offer(directory.path, Future())
        self._lock = threading.Lock()
        self._writer = ThreadPoolExecutor(1, "hf-diloco offers")
        self._process: subprocess.Popen[str] | None = None
        self._is_closed = False
        shutil.rmtree(directory.downloads, ignore_errors=True)  # left by a crash

    def prepare(self, request: Export | Report) -> Future[Reply]:
        """Begin to write the files of a request, unless it has them already. Raise `DiLoCoError` if too many wait."""
        with self._lock:
            offer = self._offers.get(request)
            if offer is not None and offer.reply.done() and not all(map(Path.exists, offer.files().values())):
                self._delete(request)
            if request not in self._offers:
                self._make_room()
                path = self._directory.downloads / secrets.token_hex(8)
                self._offers[request] = _Offer(path, self._writer.submit(self._write, request, path))
            self._offers[request].used_at = time.monotonic()
            return self._offers[request].reply

    def offer_job(self) -> Reply:
        """Offer the job, which stays the same for as long as the syncer runs. Raise `DiLoCoError` if there is none."""
        job = self._directory.job
        if not job.exists():
            raise DiLoCoError("This run holds no job. Pass your script to `hf-diloco syncer`, or omit --fetch-job.")
        with self._lock:
            if not self._job.reply.done():
                self._job.reply.set_result(Reply(files={job.name: OfferedFile.of(job)}))
        return self._job.reply.result()

    def send(self, sock: socket.socket, request: Read) -> None:
        """Send the rest of a file, if it is on offer."""
        with self._lock:
            offer = next((one for one in (self._job, *self._offers.values()) if request.checksum in one.files()), None)
        if offer is None:
            return
        with offer.files()[request.checksum].open("rb") as file:
            file.seek(request.offset)
            while chunk := file.read(_CHUNK_BYTES):
                offer.used_at = time.monotonic()
                sock.sendall(chunk)

    def release(self, ticket: str | None = None) -> None:
        """Delete the files of a ticket, and those that nobody has asked for in an hour."""
        with self._lock:
            for request, offer in list(self._offers.items()):
                is_abandoned = time.monotonic() - offer.used_at > _KEPT_SECONDS
                if offer.reply.done() and (request.ticket == ticket or is_abandoned):
                    self._delete(request)

    def close(self) -> None:
        """End the running command, and delete all files."""
        with self._lock:
            self._is_closed = True
            if self._process is not None:
                self._process.kill()
        self._writer.shutdown()
        shutil.rmtree(self._directory.downloads, ignore_errors=True)

    def _delete(self, request: Export | Report) -> None:
        shutil.rmtree(self._offers.pop(request).path, ignore_errors=True)

    def _make_room(self) -> None:
        if len(self._offers) < _MAX_OFFERS:
            return
        written = [request for request, offer in self._offers.items() if offer.reply.done()]
        if not written:
            raise DiLoCoError(f"The syncer is writing {_MAX_OFFERS} other exports or reports. Try again later.")
        self._delete(min(written, key=lambda request: self._offers[request].used_at))

    def _write(self, request: Export | Report, path: Path) -> Reply:
        try:
            path.parent.mkdir(exist_ok=True)
            if isinstance(request, Export):
                self._require_room()
                options = {"checkpoint": request.checkpoint, "weights": request.weights}
                given = [f"--{name}={value}" for name, value in options.items() if value is not None]
                output, error = self._run("export", *given, str(self._directory.path), str(path))
            else:
                path.mkdir()
                output, error = self._run("report", f"--out={path / 'report.html'}", str(self._directory.path))
            files = {str(one.relative_to(path)): OfferedFile.of(one) for one in path.rglob("*") if one.is_file()}
        except (OSError, ValueError, DiLoCoError) as problem:
            return Reply(error=f"On the syncer's host: {problem}")
        return Reply(error=error, path=str(path), files=files, output=output)

    def _require_room(self) -> None:
        """Refuse an export that could fill the disk, because that would pause the merges."""
        sizes = [0]
        for checkpoint in self._directory.checkpoints.glob("step-*"):
            with contextlib.suppress(FileNotFoundError):  # The syncer has just deleted it.
                sizes.append(sum(path.stat().st_size for path in checkpoint.rglob("*")))
        # The export and its temporary files take the room of one checkpoint, and the run needs room for its next one.
        needed, free = 2 * max(sizes), free_bytes(self._directory.path)
        if free < needed:
            raise DiLoCoError(f"An export needs {decimal(needed)} of free disk space, but there are {decimal(free)}.")

    def _run(self, *arguments: str) -> tuple[str, str]:
        """Run an ``hf-diloco`` command. Return its output, and its error if it has failed."""
        with self._lock:
            if self._is_closed:
                raise DiLoCoError("The syncer is exiting.")
            process = self._process = subprocess.Popen(
                [sys.executable, "-P", "-m", "hf_diloco.cli.main", *arguments],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                env=os.environ | {"OMP_NUM_THREADS": "1", "HF_DILOCO_SYNCER_THREADS": "1"},
                errors="replace",
            )
        with contextlib.suppress(OSError):
            os.setpriority(os.PRIO_PROCESS, process.pid, os.getpriority(os.PRIO_PROCESS, 0) + _NICENESS)
        output, errors = process.communicate()
        if process.returncode:
            reason = errors.strip().removeprefix("Error: ")[-_MAX_ERROR_LENGTH:]
            return output, f"On the syncer's host: {reason or f'The command has ended with code {process.returncode}.'}"
        return errors + output, ""
