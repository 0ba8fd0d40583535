"""Count the preprocessing that a streamed corpus costs, and measure the size of its ledger.

    python benchmarks/data/stream_work.py

Eight learners take turns in one process, with the real readers and ledger but no model. The JSONL files are shuffled,
tokenized and packed in batched maps. Exits with 1 if more than 1.25 documents are preprocessed for each one trained on,
if a restart rereads more than two files per reader, or if the ledger of 100,000 shards takes 1 MB.

A restarted reader preprocesses an interrupted file up to where it stopped, and a second one if the first ends within
its first batches. Apart from that, every start identifies the dataset by its first examples. That must not take more
than one batch of the map, whatever the size of the files.
"""

import argparse
import json
import sys
import tempfile
from collections import Counter
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import Any

import msgspec
from accelerate import Accelerator
from datasets import IterableDataset, load_dataset
from torch.utils.data import DataLoader

from hf_diloco import SyncerConfig
from hf_diloco.data.leases.catalog import digest_of
from hf_diloco.data.leases.file_stock import FileStock
from hf_diloco.data.leases.ledger import DataLedger
from hf_diloco.data.leases.stock import Outlook, Wanted
from hf_diloco.data.readers.files.reader import FileReader
from hf_diloco.data.sources.inspection import source_of
from hf_diloco.protocol.data_records import FILE_SIZE, DataSpec, FileList, FileWant, StepData, file_key, rest_of_file
from hf_diloco.protocol.messages import DataReport, DataRequest
from hf_diloco.protocol.syncer.membership.members import Member

NUM_READERS = 8
DOCUMENTS_PER_BLOCK = 4
BATCH_SIZE = 8
MAP_BATCH_SIZE = 1000  # the default of Datasets
OUTLOOK = Outlook(lead_steps=8, steps_left=1000, num_allotted=0, num_new=0)  # as with steps of a second or more


class Cluster:
    """A ledger whose learners merge each step at once."""

    def __init__(self, num_learners: int) -> None:
        self.ledger = DataLedger(SyncerConfig(expected_learners=num_learners, num_fragments=1))
        self._members = {who: Member(who, "", []) for who in range(num_learners)}
        self._incarnations = map(str, count())

    def join(self, who: int, spec: DataSpec) -> Any:
        """Start a new process of a learner, and return its plan."""
        shards = spec.shards._replace(digest=digest_of(spec.shards.keys), epochs=(0,))
        return self.ledger.join(who, next(self._incarnations), spec._replace(shards=shards))

    def lease(self, who: int, wanted: Wanted) -> Any:
        """Answer a learner's request."""
        request = DataRequest(first_record=0, number=0, **wanted._asdict())
        return self.ledger.lease(who, request, self._members, 0.0)

    def step(self, who: int, spans: Any, empty: Any) -> None:
        """Record and merge a step."""
        reader = self.ledger.state.readers[who]
        step = StepData(reader.num_records + 1, tuple(sorted(spans)), dropped=tuple(sorted(empty)))
        self.ledger.record(who, DataReport(first_record=reader.num_records, steps=(step,)))
        self.ledger.merged(who, reader.incarnation, 0, step.step, 1)


def identify(stream: IterableDataset, batch_size: int, collate: Callable) -> Any:
    """Inspect a stream, as a learner does before it joins."""
    accelerator = Accelerator(cpu=True)
    return source_of(accelerator.prepare(DataLoader(stream, batch_size, collate_fn=collate)), accelerator, 1)


class Learner:
    """A process with one reader. Calling it returns the batch of its next step."""

    def __init__(self, cluster: Cluster, who: int, stream: IterableDataset, batch_size: int, collate: Callable) -> None:
        source = identify(stream, batch_size, collate)
        self._cluster, self._who = cluster, who
        plan = cluster.join(who, source.spec)
        self._reader, self._stock = FileReader(source, plan), FileStock(source.spec, plan)
        self._ahead = self._load()  # a learner reads one batch ahead

    def __call__(self) -> Any:
        """Take a step."""
        batch, self._ahead = self._ahead, self._load()
        spans = [(lease.base + start, lease.base + stop) for lease, start, stop in batch.reads]
        self._stock.read(tuple(spans), ())
        self._cluster.step(self._who, spans, ())
        return batch.inputs

    def _load(self) -> Any:
        reader, stock, batch = self._reader, self._stock, None
        while batch is None:
            stock.starve(reader.needs)
            stock.add(self._cluster.lease(self._who, stock.request(OUTLOOK)))
            leases, revoked = stock.take()
            reader.revoke(revoked)
            for lease in leases:
                reader.add(lease)
            batch = reader.next_batch()
            while reader.ends:
                stock.end(end := reader.ends.pop())
                self._cluster.step(self._who, (), [rest_of_file(end.position)])
        return batch


def write_files(directory: Path, files: Any) -> IterableDataset:
    """Write each list of rows as a JSONL file, and return the stream of all."""
    directory.mkdir()
    for number, rows in enumerate(files):
        (directory / f"{number:05}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    return load_dataset(str(directory), split="train", streaming=True, cache_dir=str(directory.parent / "cache"))


def measure_work(directory: Path, num_files: int, file_size: int) -> bool:
    """Print the preprocessing of a run and of its restarts, and return whether it is within the targets."""
    counts: Counter[str] = Counter()

    def tokenize(batch: dict[str, list[int]]) -> dict[str, list[int]]:
        counts["preprocessed"] += len(batch["id"])
        return batch

    def pack(batch: dict[str, list[int]]) -> dict[str, list[list[int]]]:
        ids = batch["id"]
        return {"id": [ids[first : first + DOCUMENTS_PER_BLOCK] for first in range(0, len(ids), DOCUMENTS_PER_BLOCK)]}

    def start(cluster: Cluster) -> list[Learner]:
        return [Learner(cluster, who, stream, BATCH_SIZE, list) for who in range(NUM_READERS)]

    files = ([{"id": number * file_size + row} for row in range(file_size)] for number in range(num_files))
    stream = (
        write_files(directory / "corpus", files).shuffle(seed=0).map(tokenize, batched=True).map(pack, batched=True)
    )
    last_step = int(0.9 * num_files * file_size) // (NUM_READERS * BATCH_SIZE * DOCUMENTS_PER_BLOCK)
    identify(stream, BATCH_SIZE, list)
    num_probed = counts["preprocessed"]
    print(f"each start preprocesses {num_probed:,} documents to identify the dataset")
    is_met = num_probed <= MAP_BATCH_SIZE
    for num_steps in (last_step // 10, last_step):
        counts.clear()
        cluster = Cluster(NUM_READERS)
        learners = start(cluster)
        ids = [one for _ in range(num_steps) for learner in learners for block in learner() for one in block["id"]]
        ratio = counts.pop("preprocessed") / len(ids)
        ids += [one for learner in start(cluster) for block in learner() for one in block["id"]]
        num_reread = (counts["preprocessed"] / NUM_READERS - num_probed) / file_size
        print(
            f"{len(ids):,} documents trained, {len(ids) - len(set(ids))} repeated: {ratio:.2f} preprocessed for each; "
            f"a restart rereads {num_reread:.2f} files per reader before its first step"
        )
        is_met &= num_reread <= 2
    return is_met and ratio <= 1.25


def ledger_size(num_shards: int) -> int:
    """Read a tenth of many shards, with a restart after every 100, and return the size of the stored ledger."""
    keys = "".join(file_key(f"{number}.parquet") for number in range(num_shards))
    spec = DataSpec("data", "stream", None, BATCH_SIZE, shards=FileList("shards", (keys,)))
    cluster = Cluster(NUM_READERS)
    for turn in range(num_shards // 10 // 8):
        who = turn % NUM_READERS
        if turn < NUM_READERS or turn % 13 == 0:
            cluster.join(who, spec)
        leases = cluster.lease(who, Wanted(file_wants=(FileWant(0, 0, 16_000, 8, 8),))).leases
        stops = [(lease, 1000 + lease.base // FILE_SIZE % 997) for lease in leases]
        # One shard stays half read, and its learner keeps it until the next restart.
        spans = [(lease.spans[0][0], lease.base + stop) for lease, stop in stops[:-1]]
        spans += [(start, start + 5) for start, _ in leases[-1].spans[:1]]
        cluster.step(who, spans, [(lease.base + stop, lease.base + FILE_SIZE) for lease, stop in stops[:-1]])
    return len(msgspec.json.encode(cluster.ledger.state))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--files", type=int, default=120)
    parser.add_argument("--documents-per-file", type=int, default=2000)
    parser.add_argument("--ledger-shards", type=int, default=100_000)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        is_met = measure_work(Path(directory), options.files, options.documents_per_file)
    size = ledger_size(options.ledger_shards)
    print(f"{options.ledger_shards:,} shards: ledger {size:,} bytes")
    return int(not is_met or size >= 1e6)


if __name__ == "__main__":
    sys.exit(main())
