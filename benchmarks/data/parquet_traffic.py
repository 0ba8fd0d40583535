"""Count the bytes and requests that reading a remote Parquet file takes.

    python benchmarks/data/parquet_traffic.py

The store is a local stand-in with the defaults of s3fs, which reads ahead in blocks of 50 MiB. Exits with 1 if a file
is fetched more than 1.2 times.
"""

import argparse
import os
import sys
import tempfile
from pathlib import Path

import datasets
import fsspec
import pyarrow as pa
import pyarrow.parquet as pq
from fsspec.implementations.local import LocalFileSystem
from fsspec.spec import AbstractBufferedFile, AbstractFileSystem

from hf_diloco.data.readers.files.parquet import with_reads_on_demand

COLUMN_BYTES = {"text": 2000, "id": 30, "other": 1000}
request_sizes: list[int] = []


class CountedFile(AbstractBufferedFile):
    """A file that records the size of each request."""

    def _fetch_range(self, start: int, end: int) -> bytes:
        with open(self.path, "rb") as file:
            content = os.pread(file.fileno(), end - start, start)
        request_sizes.append(len(content))
        return content


class CountedStore(AbstractFileSystem):
    """Serves local files under ``counted://``."""

    protocol = "counted"
    root_marker = "/"

    @classmethod
    def _strip_protocol(cls, path: str) -> str:
        return "/" + path.removeprefix("counted:").strip("/")

    def ls(self, path: str, detail: bool = True, **_: object) -> list:
        """List a directory."""
        return LocalFileSystem().ls(self._strip_protocol(path), detail)

    def _open(self, path: str, mode: str = "rb", cache_type: str = "readahead", **_: object) -> CountedFile:
        return CountedFile(self, path, mode, block_size=50 << 20, cache_type=cache_type)


fsspec.register_implementation("counted", CountedStore, clobber=True)


def measure(directory: Path, num_rows: int, group_size: int, columns: list[str] | None) -> tuple[float, int]:
    """Write a file and read it back. Return how many times it was fetched, and the number of requests."""
    path = directory / "data.parquet"
    table = pa.table({name: [os.urandom(size) for _ in range(num_rows)] for name, size in COLUMN_BYTES.items()})
    pq.write_table(table, path, row_group_size=group_size, compression="none")
    stream = datasets.load_dataset(
        "parquet", data_files=f"counted://{path}", split="train", streaming=True, columns=columns, cache_dir=directory
    )
    request_sizes.clear()
    ids = [one for batch in with_reads_on_demand(stream).iter(1000) for one in batch["id"]]
    assert ids == table["id"].to_pylist()
    return sum(request_sizes) / path.stat().st_size, len(request_sizes)


def main() -> int:
    """Run the benchmark and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--num-rows", type=int, default=100_000, help="of 3 kB each")
    num_rows = parser.parse_args().num_rows
    datasets.config.HF_HUB_OFFLINE = True
    ratios = []
    for group_size, columns in ((1000, None), (1000, ["id", "text"]), (num_rows // 5, None), (num_rows, None)):
        with tempfile.TemporaryDirectory() as name:
            ratio, num_requests = measure(Path(name), num_rows, group_size, columns)
        print(f"row groups of {group_size:,} rows, {columns=}: fetched {ratio:.2f} times in {num_requests} requests")
        ratios.append(ratio)
    return 0 if max(ratios) <= 1.2 else 1


if __name__ == "__main__":
    sys.exit(main())
