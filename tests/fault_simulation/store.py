"""An object store for mirrors at ``simulated://BUCKET``, with slow requests, failures and denied deletes."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from fsspec import AbstractFileSystem

from fault_simulation.scheduler import current_process, scheduler


@dataclass
class Bucket:
    """The objects of one mirror, and its current faults."""

    objects: dict[str, bytes] = field(default_factory=dict)
    request_seconds: float = 0.0
    failure_chance: float = 0.0
    fails_until: float = -1.0
    denies_deletes_until: float = -1.0
    writers: set[str] = field(default_factory=set)  # names of the processes that have changed it

    def request(self) -> None:
        if self.request_seconds:
            scheduler.sleep(self.request_seconds * scheduler.rng.random())
        if scheduler.now < self.fails_until and scheduler.rng.random() < self.failure_chance:
            raise ConnectionError("503 Service Unavailable")

    def change(self, key: str, content: bytes | None) -> None:
        """Write or delete an object. The request can fail before or after it has taken effect."""
        process = current_process()
        process.before_write(f"change {key} in the mirror")
        self.request()
        if content is not None:
            self.objects[key] = content
        elif scheduler.now < self.denies_deletes_until:
            raise PermissionError("403 Access Denied")
        else:
            self.objects.pop(key, None)
        self.writers.add(process.name)
        self.request()


buckets: dict[str, Bucket] = {}


class StoreFileSystem(AbstractFileSystem):
    """The fsspec interface of `buckets`."""

    protocol = ("simulated",)

    def _locate(self, path: str) -> tuple[Bucket, str]:
        name, _, key = self._strip_protocol(path).partition("/")
        return buckets[name], key

    def ls(self, path: str, detail: bool = True, **_: Any) -> list[Any]:
        path = self._strip_protocol(path)
        bucket, key = self._locate(path)
        bucket.request()
        prefix = key and f"{key}/"
        entries = {}
        for name, content in bucket.objects.items():
            if name == key:
                entries[path] = {"type": "file", "size": len(content)}
            elif name.startswith(prefix):
                child, is_directory, _rest = name.removeprefix(prefix).partition("/")
                kind, size = ("directory", 0) if is_directory else ("file", len(content))
                entries[f"{path}/{child}"] = {"type": kind, "size": size}
        if key and not entries:
            raise FileNotFoundError(path)
        return [{"name": name, **entry} for name, entry in entries.items()] if detail else list(entries)

    def cat_file(self, path: str, start: int | None = None, end: int | None = None, **_: Any) -> bytes:
        bucket, key = self._locate(path)
        bucket.request()
        if key not in bucket.objects:
            raise FileNotFoundError(path)
        return bucket.objects[key][start:end]

    def pipe_file(self, path: str, value: bytes, **_: Any) -> None:
        bucket, key = self._locate(path)
        bucket.change(key, value)

    def get_file(self, rpath: str, lpath: str, **_: Any) -> None:
        Path(lpath).write_bytes(self.cat_file(rpath))

    def put_file(self, lpath: str, rpath: str, **_: Any) -> None:
        self.pipe_file(rpath, Path(lpath).read_bytes())

    def rm(self, path: str, recursive: bool = False, **_: Any) -> None:
        bucket, key = self._locate(path)
        for name in list(bucket.objects):
            if name == key or (recursive and name.startswith(f"{key}/")):
                bucket.change(name, None)

    def rm_file(self, path: str) -> None:
        self.rm(path)
