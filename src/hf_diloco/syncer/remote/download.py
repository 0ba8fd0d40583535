"""Fetches the files that a syncer offers, and keeps what has arrived if the link or this process fails."""

import contextlib
import secrets
import shutil
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from hf_diloco.errors import DiLoCoError, MessageError
from hf_diloco.storage.files import flush, link_or_copy, write_whole
from hf_diloco.syncer.remote.client import BrokenLinkError, RemoteRun
from hf_diloco.syncer.remote.requests import OfferedFile, Read, Release, Reply, Request

Progress = Callable[[int, int], object]  # receives the bytes that have arrived, and their total
_FLUSH_BYTES = 1 << 26


class Download:
    """A download for ``target``, whose parts are kept in a hidden directory beside it until it is complete.

    The parts are named by their checksums, so those of two different models are never combined.

    Attributes:
        ticket: Identifies the download to the syncer, also when a later command continues it.
    """

    def __init__(self, run: RemoteRun, target: Path, progress: Progress = lambda *_: None) -> None:
        self._run = run
        self._target = target.resolve()
        self._progress = progress
        self._parts = self._target.with_name(f".{self._target.name}.partial")
        ticket = self._parts / "ticket"
        self.ticket = ticket.read_text(encoding="ascii") if ticket.exists() else secrets.token_hex(8)

    def fetch(self, request: Request, only: str = "") -> Reply:
        """Replace the target with the directory of the request's files, or with the file named ``only``.

        Raises:
            DiLoCoError: The request has failed, or a file is damaged or cannot be written. The target is unchanged.
        """
        try:
            self._parts.mkdir(parents=True, exist_ok=True)
            write_whole(self._parts / "ticket", self.ticket)
            reply = self._run.persist(lambda: self._receive_all(request))
            self._move_into_place(self._assemble(reply) / only)
        except DiLoCoError:
            if not any(self._parts.glob("*.part")):
                shutil.rmtree(self._parts, ignore_errors=True)
            raise
        except OSError as error:
            raise DiLoCoError(f"{self._target} cannot be written: {error}") from error
        shutil.rmtree(self._parts, ignore_errors=True)
        self._release()
        return reply

    def _release(self) -> None:
        with contextlib.suppress(DiLoCoError):  # The syncer also deletes files that nobody asks for.
            self._run.ask(Release(self.ticket))

    def _part(self, file: OfferedFile) -> Path:
        return self._parts / f"{file.checksum}.part"

    def _receive_all(self, request: Request) -> Reply:
        reply = self._run.ask(request)
        if not reply.files:
            raise BrokenLinkError("the syncer is still loading its run")
        for name, file in reply.files.items():
            if Path(name).is_absolute() or ".." in Path(name).parts or not file.checksum.isalnum():
                raise MessageError(f"The syncer offers the file {name!r}, which is outside of {self._target}.")
        files = {self._part(file): file for file in reply.files.values()}
        for outdated in set(self._parts.glob("*.part")) - files.keys():
            outdated.unlink()
        num_bytes = sum(part.stat().st_size for part in files if part.exists())
        total_bytes = sum(file.size_bytes for file in files.values())
        for part, file in files.items():
            part.touch()
            if (offset := part.stat().st_size) < file.size_bytes:
                with _appending(part) as append:
                    for data in self._run.receive(Read(file.checksum, offset)):
                        num_bytes += append(data)
                        self._progress(num_bytes, total_bytes)
            if part.stat().st_size < file.size_bytes:
                raise BrokenLinkError("the connection ended")
        return reply

    def _assemble(self, reply: Reply) -> Path:
        complete = self._parts / "complete"
        shutil.rmtree(complete, ignore_errors=True)
        for name, file in reply.files.items():
            if OfferedFile.of(self._part(file)) != file:
                self._part(file).unlink()
                self._release()  # The syncer's copy may be the damaged one.
                raise DiLoCoError(f"The download of {name!r} is damaged, and was discarded. Repeat this command.")
            (complete / name).parent.mkdir(parents=True, exist_ok=True)
            link_or_copy(self._part(file), complete / name)
            flush(complete / name)
        return complete

    def _move_into_place(self, source: Path) -> None:
        if source.is_dir() and self._target.is_dir():
            self._target.rename(self._parts / f"replaced-{secrets.token_hex(4)}")
        source.replace(self._target)


@contextlib.contextmanager
def _appending(path: Path) -> Iterator[Callable[[bytes], int]]:
    """Yield a function that appends to a file. A thread flushes it, so that the disk and the link work at once."""
    flushes: list[Future[None]] = []
    with path.open("ab") as output, ThreadPoolExecutor(1) as flusher:

        def append(data: bytes) -> int:
            if output.tell() % _FLUSH_BYTES + len(data) >= _FLUSH_BYTES:
                flushes.append(flusher.submit(flush, path))
            return output.write(data)

        try:
            yield append
        finally:
            for one in flushes:
                one.result()  # The system reports a failed write only once.
