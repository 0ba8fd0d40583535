"""Like train_counted.py, but a learner takes only as many steps as the file `gate` beside its result allows."""

import argparse
import time
from pathlib import Path

import datasets
import torch
from transformers import Trainer, TrainingArguments

from hf_diloco import DiLoCoCallback

SIZE = 400


class Model(torch.nn.Module):
    def __init__(self, result: Path, step_seconds: float) -> None:
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Embedding(SIZE, 4), torch.nn.Linear(4, 4))
        self.result, self.num_batches = result, 0
        self.step_seconds = step_seconds

    def forward(self, input_ids: torch.Tensor) -> dict[str, torch.Tensor]:
        gate = self.result.with_name("gate")
        while gate.exists() and self.num_batches >= gate.stat().st_size:
            time.sleep(0.02)
        time.sleep(self.step_seconds)
        self.num_batches += 1
        with self.result.with_suffix(".read").open("a") as file:
            print(*input_ids.flatten().tolist(), file=file)
        return {"loss": self.layers(input_ids).square().mean()}


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--output_dir", required=True)
    parser.add_argument("--result", type=Path, required=True)
    parser.add_argument("--epochs", type=int, default=2)
    parser.add_argument("--step_seconds", type=float, default=0.0)
    options, _ = parser.parse_known_args()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    data = datasets.Dataset.from_dict({"input_ids": [[number] for number in range(SIZE)]})
    arguments = TrainingArguments(
        options.output_dir, num_train_epochs=options.epochs, per_device_train_batch_size=2, use_cpu=True,
        report_to="none", save_strategy="no", disable_tqdm=True,
    )  # fmt: skip
    model = Model(options.result, options.step_seconds)
    Trainer(model, arguments, train_dataset=data, callbacks=[DiLoCoCallback()]).train()
