"""A Trainer script with one bad example, which logs the examples that its model receives."""

import argparse
import os
import signal
from pathlib import Path

import datasets
import torch
from train_ranks import end_of_ranks
from transformers import Trainer, TrainingArguments

from hf_diloco import DiLoCoCallback

SIZE, BATCH = 1200, 8
BAD = int(torch.randperm(SIZE, generator=torch.Generator().manual_seed(42))[87])  # the last rank reads it in step 11


class Model(torch.nn.Module):
    def __init__(self, options: argparse.Namespace) -> None:
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Embedding(SIZE, 4), torch.nn.Linear(4, 4))
        self.options, self.num_batches = options, 0

    def forward(self, input_ids: torch.Tensor) -> dict[str, torch.Tensor]:
        failure = self.options.failure if BAD in input_ids else None
        if failure == "crash" or self.num_batches == self.options.die_at:
            os.kill(os.getpid(), signal.SIGKILL)
        if failure == "memory":
            raise torch.OutOfMemoryError("out of memory")
        self.num_batches += 1
        with self.options.result.with_suffix(f".{os.getpid()}.read").open("a") as file:
            print(*input_ids.flatten().tolist(), file=file)
        return {"loss": self.layers(input_ids).square().mean() * (torch.nan if failure == "nan" else 1)}


class Table(torch.utils.data.Dataset):
    def __init__(self, failure: str | None) -> None:
        self.failure = failure

    def __len__(self) -> int:
        return SIZE

    def __getitem__(self, index: int) -> dict[str, list[int]]:
        if index == BAD and self.failure == "load":
            raise ValueError("cannot decode this example")
        return {"input_ids": [index]}


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--output_dir", required=True)
    parser.add_argument("--result", type=Path, required=True)
    parser.add_argument("--data_seed", type=int)
    parser.add_argument("--failure", choices=["load", "memory", "crash", "nan"])
    parser.add_argument("--files", type=Path)
    parser.add_argument("--die_at", type=int)
    parser.add_argument("--num_epochs", type=int, default=1)
    options = parser.parse_args()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    data = Table(options.failure)
    if options.files:
        files = sorted(map(str, options.files.glob("*.jsonl")))
        data = datasets.load_dataset("json", data_files=files, split="train", streaming=True, cache_dir=options.files)
    arguments = TrainingArguments(
        output_dir=options.output_dir,
        num_train_epochs=options.num_epochs,
        max_steps=200 if options.files else -1,
        per_device_train_batch_size=BATCH // int(os.environ.get("WORLD_SIZE", "1")),
        use_cpu=True,
        report_to="none",
        save_strategy="no",
        disable_tqdm=True,
    )
    Trainer(Model(options), arguments, train_dataset=data, callbacks=[DiLoCoCallback()]).train()
    if torch.distributed.is_initialized():
        end_of_ranks()


if __name__ == "__main__":
    main()
