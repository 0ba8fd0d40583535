"""Measure the memory of a worker that has eight large Parquet files open.

    python benchmarks/data/parquet_memory.py

A new process takes rows from the files in turn, through a shuffle and a batched map, and pauses as if it trained. The
files are hard links to one file of uncompressed text. Exits with 1 if the peak resident memory of the process
reaches 1 GB, or exceeds that on files a tenth as large by more than 20 %.
"""

import argparse
import os
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

NUM_FILES = 8
ROW_BYTES = 4000
ROWS_PER_CHUNK = 1000


def write_files(directory: Path, megabytes: int, *, is_one_group: bool) -> None:
    """Write the files, with row groups of 4 MB or with a single one, which is Arrow's default at this size."""
    chunk = pa.table({"text": [os.urandom(ROW_BYTES // 2).hex() for _ in range(ROWS_PER_CHUNK)]})
    table = pa.concat_tables([chunk] * (megabytes * 10**6 // (ROW_BYTES * ROWS_PER_CHUNK)))
    group_size = len(table) if is_one_group else ROWS_PER_CHUNK
    pq.write_table(table, directory / "0.parquet", group_size, compression="none", use_dictionary=False)
    for number in range(1, NUM_FILES):
        (directory / f"{number}.parquet").hardlink_to(directory / "0.parquet")


def peak_megabytes() -> float:
    """Return the peak resident memory of this process. ``getrusage`` would include that of its parent."""
    return int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]) * 1024 / 1e6


def read_files(directory: Path, num_rows: int, is_remote: bool) -> tuple[float, float]:
    """Read rows of each file, and return the peak memory before and afterwards."""
    os.environ["HF_HUB_OFFLINE"] = "1"
    from datasets import load_dataset
    from parquet_traffic import CountedStore

    from hf_diloco.data.readers.files.open_file import Findings, OpenFile
    from hf_diloco.data.readers.files.split_stream import SplitStream
    from hf_diloco.protocol.data_records import FILE_SIZE, Lease

    pattern = str(directory / "*.parquet")
    if is_remote:
        pattern = f"{CountedStore.protocol}://{pattern}"
    stream = load_dataset("parquet", data_files=pattern, split="train", streaming=True, cache_dir=str(directory))
    split = SplitStream(stream.shuffle(seed=0).map(lambda batch: {"size": list(map(len, batch["text"]))}, batched=True))
    before = peak_megabytes()
    leases = [Lease(0, key, 0, ((0, FILE_SIZE),)) for key in split.components[0].shards]
    files = [OpenFile(split, lease, 0, Findings()) for lease in leases]
    for row in range(num_rows):
        assert sum(file.next_example().value["size"] for file in files) == NUM_FILES * ROW_BYTES
        if row % ROWS_PER_CHUNK == 0:
            time.sleep(0.2)  # a reader that works in the background gets ahead
    return before, peak_megabytes()


def main() -> int:
    """Run the benchmark and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=int, default=800, help="size of the large files, at least 40")
    parser.add_argument("--share", type=float, default=0.2, help="how much of each file to read")
    parser.add_argument("--remote", action="store_true", help="read through the store of parquet_traffic.py")
    args = parser.parse_args()
    is_met = True
    for layout, is_one_group in (("row groups of 4 MB", False), ("one row group", True)):
        peaks = []
        for megabytes in (args.megabytes // 10, args.megabytes):
            with tempfile.TemporaryDirectory() as name, ProcessPoolExecutor(1, get_context("spawn")) as worker:
                write_files(Path(name), megabytes, is_one_group=is_one_group)
                num_rows = int(args.share * pq.read_metadata(Path(name) / "0.parquet").num_rows)
                before, peak = worker.submit(read_files, Path(name), num_rows, args.remote).result()
            print(f"{layout}, files of {megabytes} MB: peak {peak:.0f} MB, {before:.0f} MB before reading", flush=True)
            peaks.append(peak)
        print(f"{layout}: ratio {peaks[1] / peaks[0]:.2f}")
        is_met &= peaks[1] < 1000 and peaks[1] <= 1.2 * peaks[0]
    return 0 if is_met else 1


if __name__ == "__main__":
    sys.exit(main())
