"""Downloads public files from the Hub. A learner names them, so the operator's login is never sent."""

import contextlib
import itertools
import logging
import os
import re
import shlex
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from huggingface_hub import constants

from hf_diloco.errors import DiLoCoError
from hf_diloco.storage.base_model.files import cached_revisions
from hf_diloco.systems import fcntl

logger = logging.getLogger(__name__)

_CACHED_FILE = re.compile(r"models--(\w[\w.-]*)/snapshots/([0-9a-f]{40})/((?:\w[\w.-]*/)*\w[\w.-]*)\Z")
_NEEDS_LOGIN = 3
_TOO_LARGE = 4
# A download cannot be interrupted in a thread, and would keep competing with the upload that replaces it.
# The process also exits when its input closes, which happens if the syncer is killed.
_DOWNLOAD = f"""
import os, sys, threading
import huggingface_hub as hub

def exit_with_syncer():
    os.read(0, 1)
    os._exit(1)

threading.Thread(target=exit_with_syncer, daemon=True).start()
repository, revision, name, directory, max_bytes = sys.argv[1:]
try:
    size = hub.get_hf_file_metadata(hub.hf_hub_url(repository, name, revision=revision), token=False, timeout=30).size
    if size is None or size > int(max_bytes):
        print("Its size is", size, "bytes, and the limit is", max_bytes)
        sys.exit({_TOO_LARGE})
    hub.hf_hub_download(repository, name, revision=revision, local_dir=directory, token=False)
except Exception as error:
    print(type(error).__name__, *str(error).split())
    status = getattr(getattr(error, "response", None), "status_code", None)
    sys.exit({_NEEDS_LOGIN} if status in (401, 403) else 1)
"""


class DownloadError(DiLoCoError):
    """A file was not downloaded. The message says nothing about the syncer's files, so a learner may see it."""


class FileTooLargeError(DownloadError):
    """A file exceeds the size limit. Other files of its repository may still be worth downloading."""


class HubFile(NamedTuple):
    """A file in one commit of a model repository."""

    repository: str
    revision: str
    name: str

    @classmethod
    def of(cls, path: str) -> HubFile | None:
        """Parse a path in the Hub cache of any host. Return None for other paths."""
        match = _CACHED_FILE.search(path.replace("\\", "/"))
        return cls(match[1].replace("--", "/"), match[2], match[3]) if match else None

    @property
    def cached(self) -> Path:
        """Its location in this host's Hub cache."""
        return cached_revisions(self.repository) / self.revision / self.name

    @property
    def command(self) -> str:
        """The command with which the operator can download the file and the other shards beside it."""
        pattern = re.sub(r"-\d+-of-", "-*-of-", self.name)
        return shlex.join(["hf", "download", self.repository, "--revision", self.revision, "--include", pattern])


class HubDownloader:
    """Downloads one file at a time. Another thread may cancel it."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._reserved_bytes = 0
        self._is_cancelled = False
        self._lock = threading.Lock()  # so that no download starts after `cancel`

    @contextlib.contextmanager
    def download(self, file: HubFile, max_bytes: int) -> Iterator[Path]:
        """Yield a temporary copy of a file, which the caller may move into the Hub cache.

        Raises:
            FileTooLargeError: The file exceeds ``max_bytes``, or all downloads would take over half of the free disk.
            DownloadError: The download failed or was cancelled.
        """
        if constants.HF_HUB_OFFLINE:
            raise DownloadError("HF_HUB_OFFLINE is set on the syncer's machine")
        with _temporary_directory() as directory:
            free_bytes = shutil.disk_usage(directory).free
            self._reserved_bytes = self._reserved_bytes or free_bytes // 2
            code = self._run(file, directory, min(max_bytes, free_bytes - self._reserved_bytes))
            if code == _TOO_LARGE:
                raise FileTooLargeError(f"{file.name} exceeds the size limit for downloads")
            if code == _NEEDS_LOGIN:
                raise DownloadError("it is gated or private, and the syncer does not use a Hub login by itself")
            if code:
                raise DownloadError("the download from the Hub failed")
            yield directory / file.name

    def cancel(self) -> None:
        """End the current download, and refuse later ones."""
        with self._lock:
            self._is_cancelled = True
            if self._process is not None:
                self._process.kill()

    def _run(self, file: HubFile, directory: Path, max_bytes: int) -> int:
        command = [sys.executable, "-c", _DOWNLOAD, *file, str(directory), str(max_bytes)]
        environment = os.environ | {"HF_HUB_DISABLE_IMPLICIT_TOKEN": "1"}
        with self._lock:
            if self._is_cancelled:
                raise DownloadError("the download was cancelled")
            logger.info("[syncer] Downloading %s of %s from the Hub.", file.name, file.repository)
            process = self._process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, env=environment
            )
        with process:
            assert process.stdout is not None
            output = process.stdout.read().decode(errors="replace")
            code = process.wait()
        if code:
            logger.info("[syncer] %s was not downloaded. %s", file.name, output.strip())
        return code


@contextlib.contextmanager
def _temporary_directory() -> Iterator[Path]:
    """Lock an empty directory in the Hub cache. Its name is reused, which removes what a killed syncer has left."""
    locks = Path(constants.HF_HUB_CACHE, ".locks")
    locks.mkdir(parents=True, exist_ok=True)
    for slot in itertools.count():
        directory = locks.parent / f".hf-diloco-download-{slot}"
        with (locks / f"hf-diloco-download-{slot}.lock").open("ab") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                continue
            shutil.rmtree(directory, ignore_errors=True)
            directory.mkdir(exist_ok=True)
            try:
                yield directory
            finally:
                shutil.rmtree(directory, ignore_errors=True)
            return
