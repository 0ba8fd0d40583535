"""Draws a script, its machines and an event from a seed."""

import dataclasses
import random
from dataclasses import dataclass
from typing import Literal

from fault_simulation.scenario import log_uniform

Shape = Literal["trainer", "epochs", "by hand", "break", "while", "explicit", "own epochs", "own steps"]

PEAK_RATE = 1e-3

_SHAPES: list[Shape] = [*["trainer"] * 5, "epochs", "by hand", "break", "break", "break", "while", "explicit"]
_EVENTS = ["none", "crash", "syncer_crash", "stop", "failed_attempt", "lost_run", "branch"]
_EVENTS_OF_SEVERAL = ["none", "late_join", "departure", "departure"]


@dataclass(frozen=True, kw_only=True)
class Recipe:
    """A training script and its arguments. It has either `max_steps` or `num_epochs`.

    Attributes:
        shape: Trainer, or one of the loops in `loop_scripts`.
        loss: How a Trainer's model normalizes its loss. See `training.Model`, and `trl_trainers`.
        save_steps: The steps between two checkpoints, or 0 for none.
        saves_in_loop: Whether a loop saves its model at its last step, instead of after the loop.
        finds_batch_size: Whether Trainer begins with a batch that is too large, and has `auto_find_batch_size`.
        rate_source: Whether a script has a scheduler, or sets its rate from `recipe_step`, its own count or the epoch.
        token_budget: The most tokens in a batch, or 0 for batches of one size. `batch_size` is then about the mean.
        best_after: The steps in the model with the lowest held-out loss, or 0 if Trainer selects no best model.
        compares_examples: Whether the loss has a term over the whole batch, so that learners must not divide it.
        num_prefetched: The batches that a loop fetches before it needs them.
        saved_objects: What a loop saves and restores by itself, instead of with `save_state`.
    """

    shape: Shape
    batch_size: int
    accumulation: int
    max_steps: int | None
    num_epochs: int | None
    data: Literal["table", "stream", "files"]
    num_rows: int
    schedule: Literal["linear", "cosine", "constant", "none"]
    warmup_steps: int
    loss: Literal["mean", "own mean", "per token", "auxiliary", "sft", "dpo"]
    save_steps: int
    saves_in_loop: bool
    finds_batch_size: bool
    rate_source: Literal["scheduler", "recipe_step", "own count", "epoch"] = "scheduler"
    token_budget: int = 0
    best_after: int = 0
    peak_rate: float = PEAK_RATE
    compares_examples: bool = False
    num_prefetched: int = 0
    saved_objects: tuple[str, ...] = ()

    @property
    def step_size(self) -> int:
        return self.batch_size * self.accumulation

    @property
    def num_parts(self) -> int:
        """The smallest parts into which learners can divide a step."""
        num_batches = 1 if self.shape == "by hand" else self.accumulation
        return num_batches * (1 if self.compares_examples or self.token_budget else max(self.batch_size // 2, 1))


@dataclass(frozen=True)
class Machine:
    """A machine, with the arguments that its user gives the script. The delay counts from the start of the syncer."""

    recipe: Recipe
    example_seconds: float
    delay_seconds: float


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """A job and its event.

    Attributes:
        step_seconds: The time that the fastest machine needs for a step of the recipe.
        num_fragments: The fragments that a larger model would get, or None for the default.
        states_length: Whether the user passes `--epochs` or `--total-steps`.
        states_batch: Whether the user tells the syncer the recipe's batch.
        event: The name of a function in `events`. If it concerns one machine, that is the last.
        event_share: The share of the recipe's examples after which the event happens.
    """

    recipe: Recipe
    machines: tuple[Machine, ...]
    step_seconds: float
    num_fragments: int | None
    states_length: bool
    states_batch: bool
    event: str
    event_share: float

    def __str__(self) -> str:
        unit = "steps" if self.recipe.max_steps else "epochs"
        kind = f"{self.recipe.loss} " if self.recipe.loss in ("sft", "dpo") else ""
        rate = "" if self.recipe.rate_source == "scheduler" else f", rate from {self.recipe.rate_source}"
        budget = ", token budget" if self.recipe.token_budget else ""
        kind += "best-model " if self.recipe.best_after else ""
        kind += "contrastive " if self.recipe.compares_examples else ""
        return f"{kind}{self.recipe.shape} by {unit}{rate}{budget}, {len(self.machines)} machines, {self.event}"


def draw_scenario(seed: int) -> Scenario:
    rng = random.Random(f"{seed} recipe")
    num_machines = rng.choice([1, 2, 2, 2, 2, 3, 3])
    event = rng.choice(_EVENTS + _EVENTS_OF_SEVERAL * (num_machines > 1))
    recipe = _draw_recipe(rng, needs_checkpoints=event == "lost_run")
    recipe = _draw_trainer(random.Random(f"{seed} trainer"), recipe)
    recipe = _draw_loop(random.Random(f"{seed} loop"), recipe)
    if event != "lost_run":
        recipe = _draw_selection(random.Random(f"{seed} selection"), recipe)
    if recipe.loss not in ("sft", "dpo") and random.Random(f"{seed} coupling").random() < 0.25:
        recipe = dataclasses.replace(recipe, compares_examples=True)
    if recipe.token_budget and event == "failed_attempt":
        event = "other_budget" if num_machines > 1 else "none"
    step_seconds = log_uniform(rng, 0.3, 60.0)
    machines = [Machine(recipe, step_seconds / recipe.step_size, rng.uniform(0, 3) * step_seconds)]
    machines += [_draw_machine(rng, recipe, step_seconds) for _ in range(num_machines - 1)]
    if recipe.shape == "by hand" and num_machines > 1:
        machines[-1] = _draw_own_count(random.Random(f"{seed} own count"), machines[-1])
    rng.shuffle(machines)
    has_other_batch = any(machine.recipe.step_size != recipe.step_size for machine in machines)
    return Scenario(
        recipe=recipe,
        machines=tuple(machines),
        step_seconds=step_seconds,
        num_fragments=rng.choice([None, None, 3]),
        states_length=_needs_length(recipe) or rng.random() < 0.2,
        states_batch=has_other_batch and rng.random() < 0.5,
        event=event,
        event_share=round(rng.choice([rng.uniform(0.02, 0.15), rng.uniform(0.15, 0.9), rng.uniform(0.15, 0.9)]), 2),
    )


def _draw_recipe(rng: random.Random, *, needs_checkpoints: bool) -> Recipe:
    shape = rng.choice(_SHAPES)
    is_by_epochs = shape in ("epochs", "by hand") or (shape != "while" and rng.random() < 0.4)
    batch_size = rng.choice([2, 4])
    accumulation = rng.choice([1, 1, 2, 2, 3, 3, 4, 4, 8])
    num_steps = rng.randint(40, 80)
    num_passes = rng.choice([1, 1, 2, 3] if is_by_epochs else [0.3, 0.3, 1.6])
    return Recipe(
        shape=shape,
        batch_size=batch_size,
        accumulation=accumulation,
        max_steps=None if is_by_epochs else num_steps,
        num_epochs=num_passes if is_by_epochs else None,
        data="table" if is_by_epochs else rng.choice(["table", "table", "stream", "files"]),
        num_rows=round(num_steps * batch_size * accumulation / num_passes) + rng.choice([0, 0, 3]),
        schedule=rng.choice(["linear", "linear", "cosine", "constant" if shape == "trainer" else "none", "constant"]),
        warmup_steps=rng.choice([0, 10]),
        loss=rng.choice(["mean", "own mean", "per token", "auxiliary"]) if shape == "trainer" else "mean",
        save_steps=rng.choice([15, 25] if needs_checkpoints else [0, 15, 25]),
        saves_in_loop=shape in ("break", "while") and not is_by_epochs and rng.random() < 0.5,
        finds_batch_size=shape == "trainer" and rng.random() < 0.1,
    )


def _draw_trainer(rng: random.Random, recipe: Recipe) -> Recipe:
    """Replace some of the plain Trainers with one of TRL's."""
    if recipe.shape != "trainer" or recipe.data != "table" or recipe.loss == "auxiliary":
        return recipe
    return dataclasses.replace(recipe, loss=rng.choice([recipe.loss, recipe.loss, "sft", "dpo"]))


def _draw_selection(rng: random.Random, recipe: Recipe) -> Recipe:
    """Let some plain Trainers load their best model, which comes early, midway or last."""
    if recipe.shape != "trainer" or recipe.loss in ("sft", "dpo") or rng.random() > 0.3:
        return recipe
    return dataclasses.replace(recipe, best_after=rng.choice([5, 30, 1000]))


def _draw_loop(rng: random.Random, recipe: Recipe) -> Recipe:
    """Let some loops set their rate by hand, or fill their batches up to a number of tokens."""
    if recipe.shape == "trainer":
        return recipe
    if recipe.schedule in ("linear", "cosine") and rng.random() < 0.3:
        return dataclasses.replace(recipe, rate_source=rng.choice(["recipe_step", "own count"]))
    if recipe.num_epochs and recipe.shape != "by hand" and rng.random() < 0.3:
        return dataclasses.replace(recipe, token_budget=7 * recipe.batch_size)
    return recipe


def _draw_machine(rng: random.Random, recipe: Recipe, step_seconds: float) -> Machine:
    """Draw a further machine. If it has less memory, its user may or may not raise the accumulation to match."""
    example_seconds = rng.choice([1, 1, 1.3, 2, 2.5, 5.5]) * step_seconds / recipe.step_size
    if recipe.shape != "by hand" and not recipe.token_budget and rng.random() < 0.25:
        accumulation = recipe.accumulation * rng.choice([1, 2])
        recipe = dataclasses.replace(recipe, batch_size=recipe.batch_size // 2, accumulation=accumulation)
    return Machine(recipe, example_seconds, rng.uniform(0, 3) * step_seconds)


def _draw_own_count(rng: random.Random, machine: Machine) -> Machine:
    """Give some machines half the batch for a loop that accumulates by hand, with the same count or twice as much."""
    if rng.random() < 0.6:
        return machine
    recipe = machine.recipe
    accumulation = recipe.accumulation * rng.choice([1, 2])
    recipe = dataclasses.replace(recipe, batch_size=recipe.batch_size // 2, accumulation=accumulation)
    return dataclasses.replace(machine, recipe=recipe)


def _needs_length(recipe: Recipe) -> bool:
    """Return whether the manual asks for the length of this loop, because its scheduler does not show it."""
    if recipe.shape in ("trainer", "explicit"):
        return False
    if recipe.rate_source != "scheduler":
        return True
    may_count_batches = (recipe.num_epochs or 1) > 1 and recipe.accumulation <= recipe.num_epochs
    return recipe.shape == "by hand" or recipe.schedule in ("constant", "none") or may_count_batches
