"""Defines the layout of a mirror, and accesses it through fsspec.

::

    generation-000002-<random>/claim                  written when a run directory takes over the mirror
    generation-000002-<random>/files/<SHA-256>        the run's files, which never change
    generation-000002-<random>/manifest-00000017.json names the files of one copy of the run (written last)
    model/                                            the final model, for from_pretrained()
    address                                           the syncer's --advertise address

Object stores have no portable lock. Instead, each run directory writes only to a generation of its own, and a restore
begins a higher one. A syncer on the old host stops uploading when it sees that, and cannot harm it if it sees it late.
"""

import contextlib
import re
import secrets
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec

from hf_diloco.errors import ConfigError, DiLoCoError
from hf_diloco.storage.files import checksum_of, exists, flush, write_whole
from hf_diloco.storage.run_directory import RunDirectory

_GENERATION = re.compile(r"generation-[0-9]{6}-[0-9a-f]{8}")
_MANIFEST = re.compile(r"manifest-([0-9]{8})\.json")
_CHECKSUM = re.compile(r"[0-9a-f]{64}")


class Manifest(msgspec.Struct, kw_only=True):
    """Describes one complete copy of a run."""

    format: int  # of the run
    run_id: str
    outer_step: int
    time: float  # wall clock
    files: dict[str, str]  # SHA-256 by path in the run directory
    model: dict[str, str] = {}  # SHA-256 by path in model/, if it holds the model of this checkpoint
    owned_model_files: list[str] = []  # the paths in model/ that the run has written or begun to write


class Position(NamedTuple):
    """Identifies a manifest. Later manifests compare greater."""

    generation: str = ""
    sequence: int = 0  # 0: the generation has no manifest yet

    @property
    def generation_number(self) -> int:
        """How many generations the mirror has had, including this one."""
        return int(self.generation.split("-")[1]) if self.generation else 0

    @property
    def key(self) -> str:
        """The manifest's path in the mirror."""
        return f"{self.generation}/manifest-{self.sequence:08d}.json"

    def file_key(self, checksum: str) -> str:
        """Return the path in the mirror of a file that this manifest names."""
        return f"{self.generation}/files/{checksum}"

    @classmethod
    def load(cls, directory: RunDirectory) -> Position:
        """Return the last manifest that a run directory has begun to write."""
        try:
            return msgspec.json.decode(directory.mirror_position.read_bytes(), type=cls)
        except FileNotFoundError, msgspec.DecodeError:
            return cls()

    def save(self, directory: RunDirectory) -> None:
        """Store this position in a run directory."""
        write_whole(directory.mirror_position, msgspec.json.encode(self).decode() + "\n")
        flush(directory.path)


class Store:
    """The files of a mirror, addressed by their relative paths. Failed requests raise ``DiLoCoError``.

    Raises:
        ConfigError: The URL holds credentials, or needs a package that is not installed.
    """

    def __init__(self, url: str) -> None:
        import fsspec  # only runs with a mirror pay for the import

        if re.search(r"://[^/]*:[^/]*@|://.*\?", url):
            raise ConfigError(
                "--mirror must not contain a password or a query, because it is stored with the run. Pass credentials "
                "in the store's environment variables, such as AWS_ACCESS_KEY_ID."
            )
        self.url = url
        try:
            self._files, root = fsspec.core.url_to_fs(url, skip_instance_cache=True, use_listings_cache=False)
        except (ImportError, ValueError) as error:
            raise ConfigError(f"--mirror {url} cannot be opened: {error}") from error
        self._root: str = root.rstrip("/")
        self.normalized_url: str = self._files.unstrip_protocol(self._root)
        self.num_requests = 0  # that have succeeded
        self.local_path = Path(self._root) if "file" in self._files.protocol else None

    @contextlib.contextmanager
    def _request(self, key: str) -> Iterator[str]:
        try:
            yield f"{self._root}/{key}".rstrip("/")
        except Exception as error:  # every fsspec backend has its own exception types
            raise DiLoCoError(f"The mirror {self.url} cannot be used: {type(error).__name__}: {error}") from error
        self.num_requests += 1

    def names(self, key: str = "") -> list[str]:
        """Return the sorted names in a directory, which need not exist."""
        with self._request(key) as path:
            self._files.invalidate_cache()
            try:
                return sorted(name.rstrip("/").rpartition("/")[2] for name in self._files.ls(path, detail=False))
            except FileNotFoundError:
                return []

    def sizes(self, key: str) -> dict[str, int]:
        """Return the size in bytes of every file below a directory, by relative path. The directory need not exist."""
        with self._request(key) as path:
            self._files.invalidate_cache()
            try:
                entries = self._files.ls(path, detail=True)  # unlike `find`, this does not ignore errors
            except FileNotFoundError:
                return {}
        sizes: dict[str, int] = {}
        for entry in entries:
            if entry["name"].rstrip("/") == path:  # an object that stands for the directory itself
                continue
            name = entry["name"].rstrip("/").rpartition("/")[2]
            if entry["type"] == "directory":
                sizes |= {f"{name}/{inner}": size for inner, size in self.sizes(f"{key}/{name}").items()}
            else:
                sizes[name] = entry["size"]
        return sizes

    def stored_files(self, position: Position) -> dict[str, int]:
        """Return the size in bytes of every file that was uploaded to a position's generation, by key."""
        sizes = self.sizes(f"{position.generation}/files")
        return {position.file_key(name): size for name, size in sizes.items() if _CHECKSUM.fullmatch(name)}

    def write(self, key: str, content: bytes | Path) -> None:
        """Write bytes, or upload a file."""
        with self._request(key) as path:
            if self.local_path is not None:  # object stores need no directories, and would create a missing bucket
                Path(path).parent.mkdir(parents=True, exist_ok=True)
            if isinstance(content, Path):
                self._files.put_file(str(content), path)
            else:
                self._files.pipe_file(path, content)
            if self.local_path is not None:
                flush(Path(path))
                flush(Path(path).parent)

    def download(self, key: str, target: Path, checksum: str) -> bool:
        """Download a file unless ``target`` has it already. Return ``False`` if it is missing or damaged."""
        if exists(target) and checksum_of(target) == checksum:
            return True
        with self._request(key) as path:
            target.parent.mkdir(parents=True, exist_ok=True)
            try:
                self._files.get_file(path, str(target))
            except FileNotFoundError:
                return False
        return checksum_of(target) == checksum

    def delete(self, key: str) -> None:
        """Delete a file, if it exists."""
        with self._request(key) as path, contextlib.suppress(FileNotFoundError):
            self._files.rm_file(path)  # s3fs's `rm` ignores the keys that S3 refuses to delete

    def release(self, generation: str) -> None:
        """Delete the claim of a generation that holds no more copies, and its directories if they are empty."""
        self.delete(f"{generation}/claim")
        if self.local_path is not None:
            for name in (f"{generation}/files", generation):
                with contextlib.suppress(OSError):
                    (self.local_path / name).rmdir()

    def positions(self) -> list[Position]:
        """Return the start of every generation and all manifests, newest first."""
        found = []
        for generation in filter(_GENERATION.fullmatch, self.names()):
            names = map(_MANIFEST.fullmatch, self.names(generation))
            found += [Position(generation), *(Position(generation, int(name[1])) for name in names if name)]
        return sorted(found, reverse=True)

    def manifests(self) -> Iterator[tuple[Position, Manifest]]:
        """Yield the readable manifests, newest first. On a file system, a crash can leave a partial one."""
        for position in (position for position in self.positions() if position.sequence):
            with self._request(position.key) as path:
                try:
                    manifest = msgspec.json.decode(self._files.cat_file(path), type=Manifest)
                except FileNotFoundError, msgspec.DecodeError:
                    continue
            yield position, manifest

    def claim(self, directory: RunDirectory) -> Position:
        """Begin a generation for a run directory, which ends the uploads of all others."""
        newest = max([Position.load(directory), *self.positions()])
        position = Position(f"generation-{newest.generation_number + 1:06d}-{secrets.token_hex(4)}")
        position.save(directory)
        self.write(f"{position.generation}/claim", b"hf-diloco\n")
        return position


def open_mirror(directory: RunDirectory, url: str) -> Store:
    """Return the mirror of a run directory, without contacting it. Raise ``ConfigError`` if the URL is unsuitable."""
    store = Store(url)
    if store.local_path is not None and store.local_path.resolve().is_relative_to(directory.path.resolve()):
        raise ConfigError(f"--mirror {url} is inside the run directory. Choose a path on another disk.")
    return store
