"""Compare the loss on a streamed corpus whose files are sorted by source with that on shuffled files.

    python benchmarks/data/sorted_files.py

The sources are code, documentation and character tables from Python's standard library. Each sorted file holds one
passage of one source. The shuffled files hold the same documents in random order. Four learners read them with the real
readers and ledger, and train a character-level MLP with synchronous DiLoCo in one process. Exits with 1 if the mean
held-out losses differ by more than 1 %. A control shows that order matters here: in it, each learner reads a quarter
of the sorted files from first to last.
"""

from __future__ import annotations

import argparse
import copy
import random
import statistics
import sys
import sysconfig
import tempfile
from collections.abc import Callable
from functools import partial
from itertools import cycle
from pathlib import Path

import torch
from datasets import IterableDataset
from stream_work import Cluster, Learner, write_files
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils.data import DataLoader

SOURCES = ("asyncio/*.py", "pydoc_data/*.py", "encodings/cp*.py")
CONTEXT, LENGTH = 4, 80  # bytes that predict the next one; bytes per document
FILES_PER_SOURCE, FILE_SIZE = 80, 62
NUM_LEARNERS, BATCH_SIZE, SYNC_EVERY = 4, 8, 10
VOCAB_SIZE = 128  # ASCII

Readers = list[Callable[[], Tensor]]  # each returns the next batch of one learner


def read_source(pattern: str) -> list[dict[str, list[int]]]:
    """Cut the files that match a pattern into documents, in order."""
    text = b"".join(path.read_bytes() for path in sorted(Path(sysconfig.get_path("stdlib")).glob(pattern)))
    text = text.decode("ascii", "ignore").encode()
    return [{"bytes": list(text[first : first + LENGTH])} for first in range(0, len(text) - LENGTH, LENGTH)]


def collate(documents: list[dict[str, list[int]]]) -> Tensor:
    """Return every window of a context and the byte that follows it."""
    return torch.tensor([one["bytes"] for one in documents]).unfold(1, CONTEXT + 1, 1).flatten(0, 1)


def loss_of(model: nn.Module, windows: Tensor) -> Tensor:
    """Return the mean cross-entropy of the last byte of each window."""
    return nn.functional.cross_entropy(model(windows[:, :-1]), windows[:, -1])


def leased(stream: IterableDataset, seed: int) -> Readers:
    """Return readers that lease the files of a stream from one ledger."""
    cluster = Cluster(NUM_LEARNERS)
    return [Learner(cluster, who, stream.shuffle(seed=seed), BATCH_SIZE, collate) for who in range(NUM_LEARNERS)]


def in_order(documents: list[dict[str, list[int]]], seed: int) -> Readers:
    """Return readers that each go through one contiguous part of the documents, whatever the seed."""
    size = len(documents) // NUM_LEARNERS
    parts = (documents[who * size : (who + 1) * size] for who in range(NUM_LEARNERS))
    return [partial(next, cycle(DataLoader(part, BATCH_SIZE, collate_fn=collate))) for part in parts]


def train(learners: Readers, seed: int, num_steps: int) -> nn.Module:
    """Train with a linearly decaying learning rate, and return the global model."""
    torch.manual_seed(seed)
    model = nn.Sequential(
        nn.Embedding(VOCAB_SIZE, 16), nn.Flatten(), nn.Linear(16 * CONTEXT, 64), nn.GELU(), nn.Linear(64, VOCAB_SIZE)
    )
    shared = nn.Parameter(parameters_to_vector(model.parameters()).detach())
    outer = torch.optim.SGD([shared], lr=0.7, momentum=0.5, nesterov=True)
    copies = [copy.deepcopy(model) for _ in learners]
    optimizers = [torch.optim.AdamW(one.parameters(), fused=True) for one in copies]
    for step in range(num_steps):
        for learner, own, optimizer in zip(learners, copies, optimizers, strict=True):
            optimizer.param_groups[0]["lr"] = 1e-2 * (1 - step / num_steps)
            optimizer.zero_grad()
            loss_of(own, learner()).backward()
            optimizer.step()
        if (step + 1) % SYNC_EVERY == 0:
            with torch.no_grad():
                shared.grad = shared - torch.stack([parameters_to_vector(one.parameters()) for one in copies]).mean(0)
                outer.step()
                for one in (model, *copies):
                    vector_to_parameters(shared.clone(), one.parameters())
    return model


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=420, help="Per learner. 420 steps are 0.9 epochs.")
    options = parser.parse_args()
    torch.set_num_threads(1)
    documents, held_out = [], []
    for pattern in SOURCES:
        source = read_source(pattern)[: FILES_PER_SOURCE * FILE_SIZE * 21 // 20]
        held_out += source[::21]
        documents += [one for index, one in enumerate(source) if index % 21]

    def measure(name: str, readers: Callable[[int], Readers]) -> float:
        models = (train(readers(seed), seed, options.steps) for seed in range(options.seeds))
        losses = [loss_of(model, collate(held_out)).item() for model in models]
        mean = statistics.mean(losses)
        print(f"{name}: mean loss {mean:.4f} ({', '.join(f'{loss:.4f}' for loss in losses)})", flush=True)
        return mean

    means = {}
    with tempfile.TemporaryDirectory() as directory:
        for name, rows in (("sorted", documents), ("shuffled", random.Random(0).sample(documents, len(documents)))):
            files = (rows[first : first + FILE_SIZE] for first in range(0, len(rows), FILE_SIZE))
            means[name] = measure(name, partial(leased, write_files(Path(directory, name), files)))
    difference = means["sorted"] / means["shuffled"] - 1
    print(f"{len(documents):,} documents; sorted files differ by {100 * difference:+.2f} %", flush=True)
    control = measure("control", partial(in_order, documents)) / means["shuffled"] - 1
    print(f"without leases or mixing, they differ by {100 * control:+.2f} %")
    return int(abs(difference) > 0.01)


if __name__ == "__main__":
    sys.exit(main())
