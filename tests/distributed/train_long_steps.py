"""A script whose last rank receives SIGTERM early in a long step or an evaluation."""

import argparse
import contextlib
import os
import signal
import time
from pathlib import Path

import torch
from accelerate import Accelerator
from train_ranks import end_of_ranks
from transformers import Trainer, TrainingArguments

from hf_diloco import DiLoCo, DiLoCoCallback, DiLoCoPlugin
from hf_diloco.learner.notice import Notice

ACCUMULATION = 8
NUM_EXAMPLES = 96
NUM_COMPLETED_STEPS = 2


class Model(torch.nn.Module):
    """Logs the examples that it receives, and sends the signal."""

    def __init__(self, options: argparse.Namespace) -> None:
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Embedding(NUM_EXAMPLES, 4), torch.nn.Linear(4, 4))
        self.options = options
        self.num_batches = 0

    def forward(self, input_ids: torch.Tensor) -> dict[str, torch.Tensor]:
        rank, num_ranks = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
        with self.options.result.with_suffix(f".{rank}.read").open("a") as file:
            print(int(input_ids), file=file)
        self.num_batches += 1
        if (
            self.options.preempt
            and self.num_batches == NUM_COMPLETED_STEPS * ACCUMULATION + 2
            and rank == num_ranks - 1
        ):
            os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(0.005)
        return {"loss": self.layers(input_ids).square().mean()}


def train_with_trainer(model: Model, rows: list, output_dir: Path) -> None:
    evaluates = model.options.api == "evaluation" and model.options.preempt
    arguments = TrainingArguments(
        output_dir=str(output_dir), num_train_epochs=1, per_device_train_batch_size=1, use_cpu=True, report_to="none",
        gradient_accumulation_steps=ACCUMULATION, save_strategy="no", disable_tqdm=True, prediction_loss_only=True,
        eval_strategy="steps" if evaluates else "no", eval_steps=NUM_COMPLETED_STEPS, per_device_eval_batch_size=1,
    )  # fmt: skip
    trainer = Trainer(model, arguments, train_dataset=rows, eval_dataset=rows, callbacks=[DiLoCoCallback()])
    trainer.train(resume_from_checkpoint=not model.options.preempt)
    print(f"{trainer.state.global_step} optimizer steps in total")


def train_with_loop(model: Model, rows: list, output_dir: Path) -> None:
    options = model.options
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=ACCUMULATION)
    loader = torch.utils.data.DataLoader(rows)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.AdamW(model.parameters()), loader)
    diloco = None
    if options.api == "attached":
        DiLoCoPlugin(num_epochs=1).attach(accelerator)
    else:
        diloco = DiLoCo(
            accelerator, model, optimizer, num_epochs=1, dataloader=loader,
            save_checkpoint=lambda: accelerator.save_state(str(output_dir)),
        )  # fmt: skip
    if options.preempt:
        accelerator.save_state(str(output_dir))  # shows an attached loop where to save
    else:
        accelerator.load_state(str(output_dir))
        assert accelerator.step % ACCUMULATION == 0, "the first step would be too short"
    with diloco or contextlib.nullcontext():
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(model(**batch)["loss"])
                optimizer.step()
                optimizer.zero_grad()
            if diloco:
                diloco.step()
    print(f"{int(next(iter(optimizer.state.values()))['step'])} optimizer steps in total")


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--output_dir", type=Path, required=True)
    parser.add_argument("--result", type=Path, required=True)
    parser.add_argument("--api", choices=["trainer", "evaluation", "explicit", "attached"], required=True)
    parser.add_argument("--preempt", type=int, required=True, help="0 resumes the preempted learner")
    options, _ = parser.parse_known_args()
    Notice.short_step_seconds = 0.01  # makes these steps long, without shortening the time for the merges
    rows = [{"input_ids": torch.tensor([number])} for number in range(NUM_EXAMPLES)]
    train = train_with_trainer if options.api in ("trainer", "evaluation") else train_with_loop
    try:
        train(Model(options), rows, options.output_dir)
    except SystemExit as stop:
        if stop.code:
            raise
    if torch.distributed.is_initialized():
        end_of_ranks()


if __name__ == "__main__":
    main()
