"""Downloads the job of a run, and unpacks it into a directory that keeps the script's outputs when the job changes."""

import tarfile
from pathlib import Path

import msgspec

from hf_diloco.errors import DiLoCoError
from hf_diloco.launcher.job.description import NAME, Description
from hf_diloco.storage.run_directory import JOB_NAME
from hf_diloco.syncer.remote.client import RemoteRun
from hf_diloco.syncer.remote.download import Download
from hf_diloco.syncer.remote.requests import GetJob, OfferedFile
from hf_diloco.systems import fcntl


def fetch_job(run: RemoteRun, directory: Path) -> Description:
    """Make ``directory`` hold the run's current job. Raise `DiLoCoError` if there is none, or it is unusable."""
    unpacked, fetched = directory.with_name(JOB_NAME), directory.with_name(f"new-{JOB_NAME}")
    try:
        directory.mkdir(parents=True, exist_ok=True)
        with directory.with_name("job.lock").open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # Several learners of one machine share the directory.
            offered = run.persist(lambda: run.ask(GetJob())).files.get(JOB_NAME)
            is_unpacked = unpacked.exists() and (directory / NAME).exists()
            if not is_unpacked or OfferedFile.of(unpacked) != offered:
                Download(run, fetched).fetch(GetJob(), only=JOB_NAME)
                _replace_files(directory, unpacked, fetched)
            return msgspec.json.decode((directory / NAME).read_bytes(), type=Description)
    except (OSError, EOFError, tarfile.TarError, msgspec.DecodeError) as error:
        if isinstance(error, DiLoCoError):
            raise
        raise DiLoCoError(f"The job cannot be unpacked into {directory}: {error}") from error


def _replace_files(directory: Path, unpacked: Path, fetched: Path) -> None:
    """Replace the files of one archive with those of another, which takes its place when they are complete."""
    with tarfile.open(fetched) as archive:
        members = _checked_members(archive, directory)
        if unpacked.exists():
            with tarfile.open(unpacked) as earlier:
                for member in _checked_members(earlier, directory):
                    (directory / member.name).unlink(missing_ok=True)
            unpacked.unlink()
        archive.extractall(directory, members, filter="data")
    fetched.replace(unpacked)


def _checked_members(archive: tarfile.TarFile, directory: Path) -> list[tarfile.TarInfo]:
    """Return the members, or raise `TarError` unless all are regular files whose real path is inside ``directory``."""
    if special := [member.name for member in archive if not member.isfile()]:
        raise tarfile.TarError(f"{special[0]!r} is not a regular file")
    # Python would take a compiled module of the earlier job for one of the same size and time.
    members = [member.replace(mtime=None) for member in archive]  # type: ignore[arg-type]
    return [tarfile.data_filter(member, str(directory)) for member in members]
