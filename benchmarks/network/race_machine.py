"""The model, the data and the slowed batches of a machine in race.py.

A training process leaves its records in the working directory. Their times are from the monotonic clock, which all
emulated hosts share.
"""

import json
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import torch
from race_scenario import BATCH_SECONDS, BATCHES_PER_STEP, START_SECONDS, Entry
from torch import Tensor, nn
from transformers import LlamaConfig, LlamaForCausalLM

sys.path.append(str(Path(__file__).parents[1] / "quality"))
from workloads.text import sequences

VOCAB_SIZE = 4096
BATCH_SIZE = 2
BLOCKS_PER_STEP = BATCH_SIZE * BATCHES_PER_STEP
_BACKWARD_SHARE = 2 / 3
_NUM_TRAINING_BLOCKS, _NUM_HELD_OUT = 50_000, 1024


class Pass(NamedTuple):
    """The record of some slowed batches. A process oversleeps if the cores are busy."""

    began_at: float
    ended_at: float
    num_batches: int
    overslept_seconds: float


class Retained(NamedTuple):
    """How many batches the shared model contained at some time. A kill of any one machine would not lose them."""

    at: float
    num_batches: float


@cache
def load_blocks() -> tuple[Tensor, Tensor]:
    """Return training and held-out blocks of BPE tokens, from the English text of the quality benchmarks."""
    training, held_out = sequences("english", VOCAB_SIZE)
    return training[:_NUM_TRAINING_BLOCKS, :-1].contiguous(), held_out[:_NUM_HELD_OUT, :-1].contiguous()


def make_model(seed: int) -> LlamaForCausalLM:
    torch.manual_seed(seed)
    config = LlamaConfig(
        vocab_size=VOCAB_SIZE, hidden_size=96, intermediate_size=512, num_hidden_layers=2, num_attention_heads=3,
        tie_word_embeddings=True, use_cache=False,
    )  # fmt: skip
    return LlamaForCausalLM(config)


def warm_up() -> None:
    """Load the data, and everything that the libraries import only when it is first used."""
    model = make_model(0)
    backward(model, load_blocks()[0][:BATCH_SIZE])
    torch.optim.AdamW(model.parameters(), fused=True).step()


def backward(model: nn.Module, blocks: Tensor) -> None:
    model(input_ids=blocks, labels=blocks).loss.backward()
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)


@torch.no_grad()
def held_out_loss(weights: dict[str, Tensor]) -> float:
    model = make_model(0).eval()
    model.load_state_dict(weights)
    losses = [model(input_ids=blocks, labels=blocks).loss for blocks in load_blocks()[1].chunk(16)]
    return round(float(torch.stack(losses).mean()), 4)


def save(value: object, path: str) -> None:
    """Write a file that is whole or absent, whenever the process is killed."""
    unfinished = Path(f"{os.getpid()}.unfinished")
    torch.save(value, unfinished)
    unfinished.replace(path)


def _append(suffix: str, record: Pass | Retained) -> None:
    with open(f"{os.getpid()}.{suffix}", "a", encoding="utf-8") as file:
        file.write(json.dumps(record) + "\n")


def read_retained(directory: Path) -> list[Retained]:
    """Return what the processes of a run have recorded with `Machine.record_retained`."""
    lines = [line for path in directory.glob("*.retained") for line in path.read_text().splitlines()]
    return sorted(Retained(*json.loads(line)) for line in lines)


def _sleep_until(deadline: float) -> float:
    """Sleep, and return how late the process woke up."""
    seconds = deadline - time.monotonic()
    if seconds <= 0:
        return 0.0
    time.sleep(seconds)
    return time.monotonic() - deadline


class Machine:
    """The state of a training process. In a timed run, creating it takes as long as a process needs to start."""

    def __init__(self, entry: Entry) -> None:
        self._entry = entry
        started_at = time.monotonic()
        self.model = make_model(entry.seed)
        rate = entry.settings["learning_rate"]
        self.optimizer = torch.optim.AdamW(self.model.parameters(), rate, weight_decay=0.0, fused=True)
        blocks, _ = load_blocks()
        self.blocks = blocks[torch.randperm(len(blocks))]
        if entry.links:
            _sleep_until(started_at + entry.settings.get("start_seconds", START_SECONDS))

    def blocks_of(self, step: int, rank: int, world_size: int) -> Tensor:
        """Return one rank's part of a step of the recipe."""
        return self.blocks[step * BLOCKS_PER_STEP : (step + 1) * BLOCKS_PER_STEP].chunk(world_size)[rank]

    def step(self, position: float) -> None:
        """Update the model, at a position in Trainer's linear schedule."""
        warmup_steps = self._entry.warmup_steps
        decay = (self._entry.steps - position) / max(self._entry.steps - warmup_steps, 1)
        factor = position / warmup_steps if position < warmup_steps else max(decay, 0)
        self.optimizer.param_groups[0]["lr"] = self._entry.settings["learning_rate"] * factor
        self.optimizer.step()
        self.optimizer.zero_grad()

    def state_dict(self) -> dict[str, Any]:
        return {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.model.load_state_dict(state["model"])
        self.optimizer.load_state_dict(state["optimizer"])

    @contextmanager
    def slowed(self, blocks: Tensor, meanwhile: Callable[[], object] | None = None) -> Iterator[None]:
        """Give the passes over some blocks the time of their batches.

        The body runs when the last backward pass would begin, so its communication overlaps with that pass.
        ``meanwhile`` runs before that, and so costs no time.
        """
        if not self._entry.links:
            yield
            return
        began_at, num_batches = time.monotonic(), len(blocks) // BATCH_SIZE
        ends_at = began_at + num_batches * BATCH_SECONDS
        if meanwhile:
            meanwhile()
        overslept_seconds = _sleep_until(ends_at - _BACKWARD_SHARE * BATCH_SECONDS)
        yield
        overslept_seconds += _sleep_until(ends_at)
        _append("passes", Pass(began_at, time.monotonic(), num_batches, overslept_seconds))

    def record_retained(self, num_batches: float) -> None:
        _append("retained", Retained(time.monotonic(), num_batches))

    def finish(self) -> None:
        save((time.monotonic(), self.model.state_dict()), f"{os.getpid()}.model")


def loss_alone(entry: Entry) -> float:
    """Train the recipe in this process, and return the held-out loss."""
    machine = Machine(entry)
    for step in range(entry.steps):
        backward(machine.model, machine.blocks_of(step, 0, 1))
        machine.step(step)
    return held_out_loss(machine.model.state_dict())
