"""A minimal Trainer script that trains a tiny byte-level Llama on Python source code."""

import argparse
import json
import logging
import sysconfig
import time
from pathlib import Path

import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

from hf_diloco import DiLoCoCallback, DiLoCoPlugin, last_checkpoint
from hf_diloco.algorithm.codec import digest


class Pace(TrainerCallback):
    """A callback that enforces a minimum step time, so that learners do not compete for CPU cores."""

    def __init__(self, seconds: float, hang_while: Path | None = None) -> None:
        self._seconds, self._hang_while = seconds, hang_while
        self._began_at = self._until = 0.0
        self._has_begun = False

    def on_step_begin(self, *args, **kwargs) -> None:
        self._has_begun = True
        while self._hang_while and self._hang_while.exists():
            time.sleep(0.05)
        time.sleep(max(self._until - time.monotonic(), 0.0))
        self._began_at = time.monotonic()

    def on_optimizer_step(self, *args, **kwargs) -> None:
        if not self._has_begun:  # The learner holds its count.
            self.on_step_begin()
        self._has_begun = False
        self._until = self._began_at + self._seconds


class Beginning(TrainerCallback):
    """Records the optimizer state before the first step."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def on_train_begin(self, args, state, control, optimizer=None, **kwargs) -> None:
        steps = sorted({float(entry["step"]) for entry in optimizer.state_dict()["state"].values()})
        self._path.write_text(json.dumps({"steps": steps, "trainer_step": state.global_step}))


def dataset(seed: int) -> list[dict[str, list[int]]]:
    paths = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    data = b"".join(path.read_bytes() for path in paths[:40])
    generator = torch.Generator().manual_seed(seed)
    starts = torch.randint(0, len(data) - 33, (2000,), generator=generator).tolist()
    return [{"input_ids": list(data[start : start + 32]), "labels": list(data[start : start + 32])} for start in starts]


def model(seed: int, hidden_size: int) -> LlamaForCausalLM:
    torch.manual_seed(seed)
    config = LlamaConfig(
        vocab_size=256, hidden_size=hidden_size, intermediate_size=2 * hidden_size, num_hidden_layers=2,
        num_attention_heads=2, num_key_value_heads=2, max_position_embeddings=64,
    )  # fmt: skip
    return LlamaForCausalLM(config)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--output_dir", type=Path, required=True)
    parser.add_argument("--result", type=Path, required=True)
    parser.add_argument("--max_steps", type=int, default=200)
    parser.add_argument("--step_seconds", type=float, default=0.0)
    parser.add_argument("--data_seed", type=int, default=0)
    parser.add_argument("--order_seed", type=int, default=1)
    parser.add_argument("--model_seed", type=int, default=0)
    parser.add_argument("--hidden_size", type=int, default=16)
    parser.add_argument("--hang_while", type=Path, help="a file: no step begins while it is there")
    parser.add_argument("--resume_from", default=None)
    parser.add_argument("--learning_rate", type=float, default=1e-3)
    parser.add_argument("--save_steps", type=int, default=0, help="0: no checkpoints")
    options = parser.parse_args()
    log = logging.FileHandler(options.result.with_suffix(".debug"))
    for name in ("rank", "exchange"):  # these log the step and version of each applied merge
        logging.getLogger(f"hf_diloco.learner.{name}").addHandler(log)
        logging.getLogger(f"hf_diloco.learner.{name}").setLevel(logging.DEBUG)
    logging.basicConfig(level=logging.INFO)
    torch.set_num_threads(1)
    arguments = TrainingArguments(
        output_dir=str(options.output_dir), max_steps=options.max_steps, per_device_train_batch_size=4,
        learning_rate=options.learning_rate, lr_scheduler_type="cosine", use_cpu=True, report_to="none",
        logging_steps=10, save_strategy="steps" if options.save_steps else "no",
        save_steps=options.save_steps or 500, disable_tqdm=True, data_seed=options.order_seed, seed=1,
    )  # fmt: skip
    network = model(options.model_seed, options.hidden_size)
    start = {name: parameter.detach().clone() for name, parameter in network.named_parameters()}
    trainer = Trainer(
        model=network,
        args=arguments,
        train_dataset=dataset(options.data_seed),
        callbacks=[
            Pace(options.step_seconds, options.hang_while),
            DiLoCoCallback(DiLoCoPlugin()),
            Beginning(options.result.with_suffix(".begin.json")),
        ],
    )
    own = last_checkpoint(trainer.args.output_dir) if options.save_steps else None
    trainer.train(resume_from_checkpoint=options.resume_from or own)
    values = {name: parameter.detach() for name, parameter in network.named_parameters()}
    torch.save(values, options.result.with_suffix(".pt"))
    torch.save(start, options.result.with_suffix(".start.pt"))
    losses = [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]
    result = {"digests": {name: digest(value) for name, value in values.items()}, "losses": losses}
    options.result.write_text(json.dumps(result))  # written last, so that its presence implies the other files


if __name__ == "__main__":
    main()
