"""The model, data and optimizer of all scripts, which record what they train.

Each optimizer step sets a parameter of its own, its mark, in each third of the model. No other step changes that
parameter, so a saved model contains a step exactly if the mark is not zero.
"""

import random
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import datasets
import torch
from datasets.iterable_dataset import ExamplesIterable
from fault_simulation.scheduler import scheduler
from safetensors.torch import load
from torch import Tensor

from hf_diloco.integrations.shared.membership import current_membership
from recipes.scenario import Machine, Recipe

_NUM_MARKS = 2048
_MIN_MARK = 1e-5
_MAX_TOKENS = 12
_NUM_FILES = 6


class Stage(NamedTuple):
    """What a curriculum sees before a step: `global_step`, its share of `max_steps`, and `recipe_step`."""

    own_step: int
    share: float
    recipe_step: int


class Step(NamedTuple):
    """An optimizer step that has changed a model. Its index among the steps of its job is its mark."""

    attempt: Attempt
    examples: list[int]
    began_at: float
    ended_at: float
    scheduled_rate: float
    applied_rate: float
    gradients: list[float]
    stage: Stage | None
    rate_factor: float


@dataclass(eq=False)
class Attempt:
    """One process of a script.

    Attributes:
        job_steps: The steps of all processes of the job.
        num_idle_steps: Optimizer steps without gradients. A script's moving average forgets the training during them.
        num_saves: The checkpoints that a loop has written with `torch.save`.
        counts: For each step that a loop has counted, the time and that count. This includes empty steps.
    """

    machine: Machine
    recipe: Recipe
    directory: Path
    job_steps: list[Step] = field(repr=False)
    logged_losses: list[float] = field(default_factory=list)
    eval_losses: list[float] = field(default_factory=list)
    downloaded_losses: list[float] = field(default_factory=list)
    counts: list[tuple[float, int]] = field(default_factory=list)
    num_idle_steps: int = 0
    num_saves: int = 0
    has_resumed: bool = False
    stage: Stage | None = None

    @property
    def steps(self) -> list[Step]:
        return [step for step in self.job_steps if step.attempt is self]


class Terms(torch.nn.Module):
    """A layer that gives each example the two terms of the loss, so that a learner can measure how they are reduced."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(2))

    def forward(self, num_examples: int) -> Tensor:
        return self.weight.expand(num_examples, 2) + (torch.tensor([4.0, 0.5]) - self.weight.detach())


class Model(torch.nn.Module):
    """Takes its machine's time for a batch, and returns the mean loss. Each token has a loss of 4, with gradient 1."""

    def __init__(self, attempt: Attempt) -> None:
        super().__init__()
        self.marks = torch.nn.ParameterList(torch.zeros(_NUM_MARKS) for _ in range(3))
        self.terms = Terms()
        self._attempt = attempt
        self._batches: list[tuple[float, list[int]]] = []
        self._rates: list[float] = []

    def forward(self, input_ids: Tensor, attention_mask: Tensor, labels: Tensor) -> dict[str, Tensor]:
        machine = self._attempt.machine
        if len(input_ids) > machine.recipe.batch_size and not machine.recipe.token_budget:
            raise torch.OutOfMemoryError("CUDA out of memory.")
        self._batches.append((scheduler.now, input_ids[:, 0].tolist()))
        scheduler.sleep(len(input_ids) * machine.example_seconds * scheduler.rng.uniform(0.95, 1.05))
        losses = self.terms(len(input_ids))[:, 0]
        if self._attempt.recipe.compares_examples:
            return {"loss": losses.mean() + 0 * losses.logsumexp(0)}
        return {"loss": losses.mean()}

    def new_optimizer(self) -> torch.optim.Optimizer:
        """Create the optimizer. Its hooks precede those of hf-diloco, so they see the rate before and after scaling."""
        optimizer = torch.optim.AdamW(self.parameters(), self._attempt.recipe.peak_rate)
        optimizer.register_step_pre_hook(self._record_rate)
        optimizer.register_step_post_hook(self._record_rate)
        optimizer.register_step_post_hook(self._record_step)
        return optimizer

    def _record_rate(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        self._rates.append(optimizer.param_groups[0]["lr"])

    def _record_step(self, *_: object) -> None:
        attempt, steps = self._attempt, self._attempt.job_steps
        if self.terms.weight.grad is None:
            attempt.num_idle_steps += 1
        else:
            assert len(steps) < _NUM_MARKS, "the run does not end, although its learners keep training"
            for marks in self.marks:
                marks.data[len(steps)] = 1.0
            began_at = self._batches[0][0]
            examples = [example for _, batch in self._batches for example in batch]
            gradients = self.terms.weight.grad.tolist()
            member = current_membership()
            factor = member.learner.schedule.rate_factor if member else 1.0
            steps.append(
                Step(attempt, examples, began_at, scheduler.now, *self._rates, gradients, attempt.stage, factor)
            )
        self._batches.clear()
        self._rates.clear()


class TokenModel(Model):
    """Divides its loss by the labels of the whole step, as a language model does. It may add a term for each batch."""

    def forward(self, input_ids: Tensor, attention_mask: Tensor, labels: Tensor, **kwargs: Any) -> dict[str, Tensor]:
        loss = super().forward(input_ids, attention_mask, labels)["loss"]
        if kwargs.get("num_items_in_batch") is not None:
            loss = loss * attention_mask.sum() / kwargs["num_items_in_batch"]
        if self._attempt.recipe.loss == "auxiliary":
            loss = loss + self.terms(len(input_ids))[:, 1].mean()
        return {"loss": loss}


def read_marks(directory: Path) -> list[set[int]]:
    """Return the steps in each third of a saved model. A crash can leave a step in only some fragments."""
    return marks_in(load((directory / "model.safetensors").read_bytes()))


def marks_in(tensors: dict[str, Tensor]) -> list[set[int]]:
    thirds = [tensors[name] for name in sorted(tensors) if "marks" in name]
    return [set((marks.abs() > _MIN_MARK).nonzero().flatten().tolist()) for marks in thirds]


def make_dataset(recipe: Recipe) -> Any:
    """Return rows whose tokens are their index. Later rows are longer, so that tokens cannot stand in for examples."""
    if recipe.data == "files":
        files = [f"part-{index}" for index in range(_NUM_FILES)]
        return datasets.IterableDataset(ExamplesIterable(_read_files, {"files": files, "num_rows": recipe.num_rows}))
    rows = [_row(index, recipe.num_rows) for index in range(recipe.num_rows)]
    return rows if recipe.data == "table" else _Stream(rows)


def batches_by_budget(recipe: Recipe) -> list[list[int]]:
    """Return the rows in a fixed random order, in batches that are as large as the token budget allows."""
    lengths = [len(row["input_ids"]) for row in make_dataset(recipe)]
    batches: list[list[int]] = [[]]
    for index in random.Random(0).sample(range(recipe.num_rows), recipe.num_rows):
        if sum(lengths[row] for row in [*batches[-1], index]) > recipe.token_budget:
            batches.append([])
        batches[-1].append(index)
    return batches


def collate(rows: list[dict[str, list[int]]]) -> dict[str, Tensor]:
    labels = torch.tensor([row["input_ids"] + [-100] * (_MAX_TOKENS - len(row["input_ids"])) for row in rows])
    return {"input_ids": labels.clamp(min=0), "attention_mask": (labels >= 0).long(), "labels": labels}


def _row(index: int, num_rows: int) -> dict[str, list[int]]:
    return {"input_ids": [index] * ((2, 3, 9)[index % 3] + 4 * index // num_rows)}


def _read_files(files: list[str], num_rows: int) -> Iterator[tuple[int, dict[str, list[int]]]]:
    for name in files:
        number = int(name.removeprefix("part-"))
        for index in range(number * num_rows // _NUM_FILES, (number + 1) * num_rows // _NUM_FILES):
            yield index, _row(index, num_rows)


class _Stream(torch.utils.data.IterableDataset):
    def __init__(self, rows: list[dict[str, list[int]]]) -> None:
        self._rows = rows

    def __iter__(self) -> Iterator[dict[str, list[int]]]:
        return iter(self._rows)
