"""The cells of the grid: what a fleet trains, and how close to its baseline it should end."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

from failures import Failures
from quality_runs import Setup
from quality_tasks import NUM_CLASSES, WIDTH_SCALE
from speedup_runs import Job, Recipe

STEP_SECONDS = 12  # With 1 B parameters, this leaves the syncer the time to whiten whole matrices.
NUM_FRAGMENTS = 6  # The default of 24 would take three times the CPU time, most of it for messages.


@dataclass(frozen=True)
class Target:
    """The range in which a figure of a cell's records should lie. It is their ``change`` or their ``progress``."""

    figure: str
    highest: float
    lowest: float = float("-inf")

    def excess(self, value: float) -> float:
        """Return by how much a value misses the range. The result is negative inside of it."""
        return max(value - self.highest, self.lowest - value)


@dataclass(frozen=True)
class Combined:
    """Learners that each add a batch. Their baseline is data-parallel training on the combined batch."""

    setup: Setup
    lr: float


@dataclass(frozen=True)
class Cell:
    """A fleet's run. The baseline of a ``Job`` is one machine with the same recipe."""

    run: Job | Combined
    target: Target | None = None


CLOSE = Target("change", 0.005)
HOME = MUON = Target("change", 0.015)
MANY = Target("change", 0.02)
HEAD = Target("change", 0.03)
PROGRESS = Target("progress", 1.15, 0.9)
FULL_RATE_PROGRESS = Target("progress", float("inf"), 0.9)

BEST_RATE = 0.018  # of _RECIPE on one machine
_RECIPE = Recipe("scaled", BEST_RATE, num_steps=600, batch_size=64)
_LONG_RECIPE = Recipe("scaled", round(3e-4 * WIDTH_SCALE, 4), num_steps=10_000, batch_size=16)
_CRASHES = Failures(mean_up_seconds=1800, away_seconds=120)


def _job(recipe: Recipe, num_machines: int = 4, **options: Any) -> Job:
    defaults = {"accumulation": num_machines, "step_seconds": STEP_SECONDS, "num_fragments": NUM_FRAGMENTS}
    return Job(recipe, num_machines, **defaults | options)


def _at(factor: float, **changes: Any) -> Recipe:
    """Return the main recipe at a multiple of its best rate."""
    return replace(_RECIPE, lr=round(factor * BEST_RATE, 6), **changes)


def _combined(task: str, lr: float, num_learners: int = 4, **settings: Any) -> Combined:
    settings = {"num_fragments": NUM_FRAGMENTS} | settings
    return Combined(Setup(task, num_learners, settings, step_seconds=(STEP_SECONDS,) * num_learners), lr)


# These cells judge the merge rule.
RULE = {
    # BPE tokens, and a standard deviation that suits the width
    "twice": Cell(_job(_at(2)), CLOSE),
    "best": Cell(_job(_at(1)), CLOSE),
    "third": Cell(_job(_at(1 / 3)), CLOSE),
    "eighth": Cell(_job(_at(1 / 8)), CLOSE),
    "eighth-2": Cell(_job(_at(1 / 8), 2), CLOSE),
    "third-16": Cell(_job(_at(1 / 3), 16), MANY),
    "best-home": Cell(_job(_at(1), links="home"), HOME),
    "eighth-home": Cell(_job(_at(1 / 8), links="home"), HOME),
    "third-short-steps": Cell(_job(_at(1 / 3), step_seconds=3, num_fragments=12), CLOSE),
    "third-muon": Cell(_job(_at(1 / 3, task="scaled_muon")), MUON),
    "large-batch": Cell(_job(_at(1 / 3, batch_size=192)), CLOSE),
    "spot": Cell(_job(_at(1 / 3, batch_size=16, num_steps=1500), links="regions", failures=_CRASHES), CLOSE),
    "long": Cell(_job(_LONG_RECIPE, num_fragments=4), CLOSE),
    # A standard deviation of 0.02. The best rate on characters is 0.004, or 0.008 with Muon.
    "wide-home": Cell(_job(Recipe("width_128", 0.002, num_steps=900, batch_size=16), links="home"), HOME),
    "chars-eighth": Cell(_combined("adamw", 0.0005, sync_every=24), CLOSE),
    "chars-eighth-16": Cell(_combined("adamw", 0.0005, 16, sync_every=24), MANY),
    "chars-best-16": Cell(_combined("adamw", 0.004, 16, sync_every=24), MANY),
    "chars-best-muon": Cell(_combined("muon", 0.008), MUON),
    # Post-training, where a low rate is a tenth of the best one
    "sft-best": Cell(_combined("sft", 0.008), FULL_RATE_PROGRESS),
    "sft-low": Cell(_combined("sft", 0.0008), PROGRESS),
    "dpo-low": Cell(_combined("dpo", 0.0001), PROGRESS),
    "grpo-low": Cell(_combined("grpo", 0.0004), PROGRESS),
    "lora-low": Cell(_combined("lora", 0.0032, num_fragments=2), PROGRESS),
    "reward-best": Cell(_combined("reward", 0.002), FULL_RATE_PROGRESS),
    "head": Cell(Combined(Setup("head", 2, num_parameters=2048 * NUM_CLASSES), 0.01), HEAD),
}
GROUPS = {"rule": RULE}
CELLS = {name: cell for group in GROUPS.values() for name, cell in group.items()}
