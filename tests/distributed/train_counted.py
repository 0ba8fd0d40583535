"""A Trainer script that loads the whole dataset and logs the examples that its model receives."""

import argparse
import os
import signal
import time
from pathlib import Path

import datasets
import torch
from train_ranks import end_of_ranks
from transformers import Trainer, TrainingArguments

from hf_diloco import DiLoCoCallback

SIZE = 240


class Model(torch.nn.Module):
    def __init__(self, options: argparse.Namespace) -> None:
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Embedding(SIZE, 4), torch.nn.Dropout(), torch.nn.Linear(4, 4))
        self.options, self.num_batches = options, 0

    def forward(self, input_ids: torch.Tensor) -> dict[str, torch.Tensor]:
        if self.num_batches == self.options.die_at:
            os.kill(os.getpid(), signal.SIGKILL)
        self.num_batches += 1
        with self.options.result.with_suffix(f".{os.getpid()}.read").open("a") as file:
            print(*input_ids.flatten().tolist(), file=file)
        time.sleep(self.options.step_seconds)
        return {"loss": self.layers(input_ids).square().mean()}


class SizedStream(torch.utils.data.IterableDataset):
    """An iterable dataset that defines `__len__`, which Trainer needs to count epochs."""

    def __init__(self, table: datasets.Dataset) -> None:
        self.stream = table.to_iterable_dataset(num_shards=4)

    def __iter__(self):
        return iter(self.stream)

    def __len__(self) -> int:
        return SIZE


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--output_dir", required=True)
    parser.add_argument("--result", type=Path, required=True)
    parser.add_argument("--kind", choices=["table", "stream", "shards"], default="table")
    parser.add_argument("--data_seed", type=int, default=0)
    parser.add_argument("--num_workers", type=int, default=0)
    parser.add_argument("--accumulation", type=int, default=1)
    parser.add_argument("--step_seconds", type=float, default=0.0)
    parser.add_argument("--die_at", type=int)
    options = parser.parse_args()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    data = datasets.Dataset.from_dict({"input_ids": [[number] for number in range(SIZE)]})
    arguments = TrainingArguments(
        output_dir=options.output_dir,
        num_train_epochs=2,
        max_steps=2 * SIZE // 4 if options.kind == "shards" else -1,
        per_device_train_batch_size=4 // int(os.environ.get("WORLD_SIZE", "1")),
        gradient_accumulation_steps=options.accumulation,
        dataloader_num_workers=options.num_workers,
        data_seed=options.data_seed,
        use_cpu=True,
        report_to="none",
        save_strategy="no",
        disable_tqdm=True,
    )
    if options.kind != "table":
        data = SizedStream(data) if options.kind == "stream" else data.to_iterable_dataset(24).shuffle(seed=0)
    Trainer(Model(options), arguments, train_dataset=data, callbacks=[DiLoCoCallback()]).train()
    if torch.distributed.is_initialized():
        end_of_ranks()


if __name__ == "__main__":
    main()
