"""Decides whether a run directory may write to a mirror.

Three other directories must be kept out: that of another run, that of a host from which the run was restored
elsewhere, and a copy of the directory. The run's id reveals the first, and the mirror's generations the second. A copy
has the same files as its original, so the directory records where it is.

A disk snapshot cannot be told from its original.
"""

import shlex
import socket
import time
from pathlib import Path
from typing import NamedTuple

import msgspec

from hf_diloco.errors import ConfigError, DiLoCoError
from hf_diloco.storage.files import exists, write_whole
from hf_diloco.storage.mirror.store import Manifest, Position, Store
from hf_diloco.storage.run_directory import RunDirectory


class MirrorTakenError(DiLoCoError):
    """The mirror belongs to another run, or to another copy of this one."""


class Location(NamedTuple):
    """Where a run directory is."""

    host: str
    path: str
    inode: int
    changed_ns: int = 0  # the ctime of a file that is written once; unlike the mtime, no copy can preserve it

    @classmethod
    def of(cls, directory: RunDirectory) -> Location:
        """Return the current location of a directory."""
        changed_ns = directory.run_id.stat().st_ctime_ns if exists(directory.run_id) else 0
        return cls(socket.gethostname(), str(directory.path.resolve()), directory.path.stat().st_ino, changed_ns)

    def is_same_directory(self, other: Location) -> bool:
        """Return whether at most one of host, path and inode differs, or the same files are at the same path.

        A rescheduled job has another host, a renamed directory another path, and some network file systems assign
        new inodes at every mount. A copy has another inode, and also another host or path. A snapshot of the whole
        volume cannot be told from its original.
        """
        if self.changed_ns and (self.path, self.changed_ns) == (other.path, other.changed_ns):
            return True
        return (self.host != other.host) + (self.path != other.path) + (self.inode != other.inode) <= 1


class Owner(msgspec.Struct):
    """The record in a run directory that it is the one that writes to a mirror."""

    location: Location
    mirror: str  # normalized URL
    since: float  # wall clock, when mirroring began
    copied_at: float | None = None  # wall clock, of the newest copy that was uploaded

    @classmethod
    def load(cls, directory: RunDirectory) -> Owner | None:
        """Return a directory's record, if it has one."""
        try:
            return msgspec.json.decode(owner_path(directory).read_bytes(), type=cls)
        except FileNotFoundError, msgspec.DecodeError:
            return None

    def save(self, directory: RunDirectory) -> None:
        """Store this record in a directory."""
        write_whole(owner_path(directory), msgspec.json.encode(self).decode() + "\n")


def owner_path(directory: RunDirectory) -> Path:
    """Return the file that holds a directory's :class:`Owner`."""
    return directory.path / "mirror-owner.json"


def register_owner(store: Store, directory: RunDirectory) -> Owner:
    """Record the directory's location and mirror. Raise ``MirrorTakenError`` if it is a copy of the mirror's owner."""
    stored = Owner.load(directory)
    location = Location.of(directory)
    if stored is not None and not stored.location.is_same_directory(location):
        if stored.mirror == store.normalized_url or store.positions():
            raise MirrorTakenError(
                f"{directory.path} is a copy of {stored.location.path} on {stored.location.host}, so it does not "
                f"write to the mirror {store.url}. Restart it with a new --mirror, or with --mirror '' for none. If "
                "the run has moved and the original is no longer used, stop it and run `hf-diloco reset mirror-owner "
                f"{shlex.quote(str(directory.path))}`."
            )
        directory.mirror_position.unlink(missing_ok=True)  # the original's generation
    if stored is not None and stored.mirror == store.normalized_url:
        owner = msgspec.structs.replace(stored, location=location)
    else:
        owner = Owner(location, store.normalized_url, since=time.time())
    if owner != stored:
        owner.save(directory)
    return owner


def declare_moved(directory: RunDirectory) -> None:
    """Record that a directory is the original at a new place. The mirror still refuses it if it is outdated."""
    owner = Owner.load(directory)
    if owner is None:
        raise ConfigError(f"{directory.path} has never used a mirror. Resume the run with --mirror to give it one.")
    owner.location = Location.of(directory)
    owner.save(directory)


def claim_mirror(store: Store, directory: RunDirectory) -> Position:
    """Take over a mirror. The owner is recorded first, or a copy made before the first upload would pass for it."""
    register_owner(store, directory)
    return store.claim(directory)


def own_position(store: Store, directory: RunDirectory, newest: Manifest | None) -> Position:
    """Return the directory's last position in a mirror with the manifest ``newest``, and claim an unused mirror.

    Raises:
        MirrorTakenError: The mirror holds another run, or another directory has written to it since.
    """
    if newest is not None and newest.run_id != directory.read_or_make_run_id():
        raise MirrorTakenError(f"The mirror {store.url} holds another run. Restart with another --mirror.")
    own = Position.load(directory)
    if newest is None and not own.generation:
        return claim_mirror(store, directory)
    last = max(store.positions(), default=own)
    if last > own or (newest is not None and last.generation != own.generation):
        raise MirrorTakenError(
            f"Another syncer has taken over the mirror {store.url}, so {directory.path} is an outdated copy of the "
            "run or has diverged from it. To continue from the mirror, stop this syncer and start it with an empty "
            "--run-dir. To continue from this directory, restart it with another --mirror."
        )
    return own
