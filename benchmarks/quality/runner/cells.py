"""The cells of the grid: what a fleet trains, and how close to its baseline it should end."""

from dataclasses import dataclass, replace
from typing import Any

from workloads.data import NUM_CLASSES
from workloads.tasks import TASKS, WIDTH_SCALE

from hf_diloco.algorithm.batch_scaling import raised_beta
from runner.combined_runs import Outage, Setup
from runner.failures import Failures
from runner.recipe_runs import Job, Recipe

STEP_SECONDS = 12  # of the recipe on one machine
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
    """A fleet's run, and how it is judged."""

    run: Job | Combined
    target: Target | None = None
    other_baseline: Combined | Recipe | None = None
    has_curve: bool = False  # The loss of a job is also measured while it runs.

    @property
    def baseline(self) -> Recipe | Combined:
        """One machine with the same recipe, or data-parallel training."""
        if self.other_baseline:
            return self.other_baseline
        if isinstance(self.run, Job):
            return self.run.recipe
        setup = self.run.setup
        parallel = Setup(setup.task, setup.num_learners, data_parallel=True, num_late=setup.num_late)
        return Combined(parallel, self.run.lr)


AHEAD = Target("change", -0.02)
CLOSE = Target("change", 0.005)
EIGHT = FIRST = LONG_SIXTEEN = Target("change", 0.01)
HOME = MUON = SIXTEEN = Target("change", 0.015)
MANY = SHORT = Target("change", 0.02)
HEAD = Target("change", 0.03)
PROGRESS = Target("progress", 1.15, 0.9)
FULL_RATE_PROGRESS = Target("progress", float("inf"), 0.9)

BEST_RATE = 0.018  # of _RECIPE on one machine
_RECIPE = Recipe("scaled", BEST_RATE, num_steps=600, batch_size=64)
_LONG_RECIPE = Recipe("scaled", round(3e-4 * WIDTH_SCALE, 4), num_steps=10_000, batch_size=16)
_WIDE = Recipe("width_128", 0.002, num_steps=900, batch_size=16)
_CHARACTER_RATE = 0.004  # This is the best one for the task "adamw". For "muon", it is twice as high.
_EXAMPLE_RATE, _EXAMPLE_SIZE = 0.001, 870_000
_SPOT = {"links": "regions", "failures": Failures(mean_up_seconds=1800, away_seconds=120)}
# Runs of one machine, with a tenth of the steps, chose the rates of these two and the first one's warm-up.
_LARGER = Recipe("bpe", 0.002, num_steps=1650, batch_size=24, family="Larger Llama", warmup_share=0.4)
_SECOND = Recipe("code", 0.008, num_steps=1200, batch_size=16, family="Larger GPT-NeoX")
# This trains 1.52 M parameters once on 30.7 M tokens.
_PYTHIA = Recipe("pythia", 0.001, num_steps=7500, batch_size=128)
# The number of steps limits the loss of this recipe.
_SHORT = Recipe("adamw", 0.015, num_steps=240, batch_size=12, family="Tiny OPT", warmup_share=0, reads_chains=True)


def _job(recipe: Recipe, num_machines: int = 4, **options: Any) -> Job:
    # On a slow link, a larger fragment would also arrive later.
    num_fragments = "auto" if options.get("links") == "home" else NUM_FRAGMENTS
    defaults = {"accumulation": num_machines, "step_seconds": STEP_SECONDS, "num_fragments": num_fragments}
    return Job(recipe, num_machines, **defaults | options)


def _at(factor: float, **changes: Any) -> Recipe:
    """Return the main recipe at a multiple of its best rate."""
    return replace(_RECIPE, lr=round(factor * BEST_RATE, 6), **changes)


def _controlled(cell: Cell) -> Cell:
    """Give a cell's baseline the β₂ of its fleet, which also helps one machine."""
    job = cell.run
    beta2 = round(raised_beta(TASKS[job.recipe.task].beta2, job.num_machines), 4)
    return replace(cell, other_baseline=replace(job.recipe, beta2=beta2))


def _combined(task: str, lr: float, num_learners: int = 4, **settings: Any) -> Combined:
    settings = {"num_fragments": NUM_FRAGMENTS} | settings
    return Combined(Setup(task, num_learners, settings, step_seconds=(STEP_SECONDS,) * num_learners), lr)


def _example(task: str, lr: float) -> Cell:
    """Return two learners that each add their batch, with a model that stands for its own size."""
    setup = Setup(task, 2, {"num_fragments": NUM_FRAGMENTS}, num_parameters=_EXAMPLE_SIZE)
    return Cell(Combined(setup, lr), CLOSE)


def _of_own_size(*step_seconds: float) -> Combined:
    """Return learners that train a short recipe for two machines, at a quarter of the best rate."""
    settings = {"num_fragments": 4, "recipe_learners": 2}
    setup = Setup("llama-0.1m", len(step_seconds), settings, step_seconds=step_seconds, num_parameters=100_000)
    return Combined(setup, _CHARACTER_RATE / 4)


def _delayed(num_learners: int = 4, **changes: Any) -> Combined:
    """Return learners that pre-train on characters at the best rate, with changes to their setup."""
    run = _combined("adamw", _CHARACTER_RATE, num_learners)
    return replace(run, setup=replace(run.setup, **changes))


def _outages(*last_steps: int) -> tuple[Outage, ...]:
    """Return an outage from step 150 for each of the first learners."""
    return tuple(Outage(index, 150 * STEP_SECONDS, step * STEP_SECONDS) for index, step in enumerate(last_steps))


def _parallel(num_learners: int) -> Combined:
    return Combined(Setup("adamw", num_learners, data_parallel=True), _CHARACTER_RATE)


def _algorithm(lr: float, *, is_synchronous: bool = False, **settings: Any) -> Cell:
    setup = Setup("adamw", 4, settings, is_synchronous=is_synchronous, step_seconds=(STEP_SECONDS,) * 4)
    return Cell(Combined(setup, lr), other_baseline=_parallel(4))


def _family(name: str, lr: float) -> Cell:
    return Cell(_job(Recipe("adamw", lr, num_steps=500, batch_size=16, family=name)))


def _full_size(recipe: Recipe, target: Target, accumulation: int = 8, **fleet: Any) -> Cell:
    """Return a cell with the default fragments, whose run takes long enough to deserve a curve."""
    return Cell(_job(recipe, accumulation=accumulation, num_fragments="auto", **fleet), target, has_curve=True)


_RARE_TOKENS = _at(1 / 6, task="scaled_rare", batch_size=32)
_FIRST_COMPARISON = Recipe("first", 5e-5, num_steps=150)
_PAIR = _of_own_size(1, 1)
_SHORT_STEPS = _job(_at(1 / 3), step_seconds=3, num_fragments=12)
_WIDE_EIGHT = _job(_WIDE, 8, step_seconds=6, num_fragments=12)

# These cells judge the merge rule.
RULE = {
    # BPE tokens, and a standard deviation that suits the width
    "twice": Cell(_job(_at(2)), CLOSE),
    "best": Cell(_job(_at(1)), CLOSE),
    "third": Cell(_job(_at(1 / 3)), CLOSE),
    "eighth": Cell(_job(_at(1 / 8)), AHEAD),
    "eighth-2": Cell(_job(_at(1 / 8), 2), CLOSE),
    "third-16": Cell(_job(_at(1 / 3), 16), SIXTEEN),
    "best-home": Cell(_job(_at(1), links="home"), HOME),
    "eighth-home": Cell(_job(_at(1 / 8), links="home"), HOME),
    "third-short-steps": Cell(_SHORT_STEPS, CLOSE),
    "third-muon": Cell(_job(_at(1 / 3, task="scaled_muon")), MUON),
    # A learner sees most tokens less than once within the 20 steps that a β₂ of 0.95 remembers.
    "rare-tokens": Cell(_job(_RARE_TOKENS), AHEAD),
    "rare-tokens-16": _controlled(Cell(_job(_RARE_TOKENS, 16), SIXTEEN)),
    "large-batch": Cell(_job(_at(1 / 3, batch_size=192)), CLOSE),
    "spot": Cell(_job(_at(1 / 3, batch_size=16, num_steps=1500), **_SPOT), CLOSE),
    "long": Cell(_job(_LONG_RECIPE, num_fragments=4), CLOSE),
    # A standard deviation of 0.02
    "wide-home": Cell(_job(_WIDE, links="home"), HOME),
    "chars-eighth": Cell(_combined("adamw", _CHARACTER_RATE / 8, sync_every=24), CLOSE),
    "chars-eighth-16": Cell(_combined("adamw", _CHARACTER_RATE / 8, 16, sync_every=24), MANY),
    "chars-best-16": Cell(_combined("adamw", _CHARACTER_RATE, 16, sync_every=24), MANY),
    "chars-best-muon": Cell(_combined("muon", 2 * _CHARACTER_RATE), MUON),
    "example": _example("example", _EXAMPLE_RATE),
    "example-thrice": _example("example", 3 * _EXAMPLE_RATE),
    "example-700": _example("example_700", _EXAMPLE_RATE),
    "example-700-thrice": _example("example_700", 3 * _EXAMPLE_RATE),
    # At Trainer's default rate, and in the next two cells, the length of the steps limits the progress.
    "default-rate": Cell(_job(_FIRST_COMPARISON, 2, accumulation=1), FIRST),
    # A slow third learner should not make the pair worse.
    "pair": Cell(_PAIR),
    "pair-and-slower": Cell(_of_own_size(1, 1, 4), other_baseline=Cell(_PAIR).baseline),
    # Post-training, where a low rate is a tenth of the best one
    "sft-best": Cell(_combined("sft", 0.008), FULL_RATE_PROGRESS),
    "sft-low": Cell(_combined("sft", 0.0008), PROGRESS),
    "dpo-low": Cell(_combined("dpo", 0.0001), PROGRESS),
    "grpo-low": Cell(_combined("grpo", 0.0004), PROGRESS),
    "lora-low": Cell(_combined("lora", 0.0032, num_fragments=2), PROGRESS),
    "reward-best": Cell(_combined("reward", 0.002), FULL_RATE_PROGRESS),
    "head": Cell(Combined(Setup("head", 2, num_parameters=2048 * NUM_CLASSES), 0.01), HEAD),
}
GROUPS = {
    "rule": RULE,
    "pythia": {
        "pythia-spot": _controlled(_full_size(_PYTHIA, CLOSE, **_SPOT)),
        "pythia-home": _controlled(_full_size(_PYTHIA, HOME, links="home")),
        "pythia-16": _controlled(_full_size(_PYTHIA, LONG_SIXTEEN, accumulation=16, num_machines=16)),
    },
    "larger": {
        "larger-spot": _full_size(_LARGER, CLOSE, **_SPOT),
        "larger-home": _full_size(_LARGER, HOME, links="home"),
        "second-home": _full_size(_SECOND, HOME, links="home"),
    },
    # These chose how a syncer spends its time. With 4 and 2 cores, it whitens halves and quarters of each matrix.
    "syncers": {
        "best-8": Cell(_job(_at(1), 8), EIGHT),
        "wide-8": Cell(_WIDE_EIGHT, EIGHT),
        "best-16": Cell(_job(_at(1), 16), MANY),
        "best-32": Cell(_job(_at(1), 32, step_seconds=2 * STEP_SECONDS)),  # Each steps as quickly as one of sixteen.
        "third-4-cores": Cell(replace(_SHORT_STEPS, num_syncer_cores=4)),
        "third-2-cores": Cell(replace(_SHORT_STEPS, num_syncer_cores=2)),
        "third-1-core": Cell(replace(_SHORT_STEPS, num_syncer_cores=1)),
        "third-too-slow": Cell(replace(_SHORT_STEPS, step_seconds=2, num_syncer_cores=1)),  # It cannot whiten.
        "best-1-core": Cell(replace(_SHORT_STEPS, recipe=_at(1), num_syncer_cores=1)),
        # Two fast GPUs leave 16 cores the time for quarters.
        "fast-gpus": Cell(_job(_at(1 / 3), 2, step_seconds=0.3), EIGHT),
        "fast-gpus-long": Cell(_job(_LONG_RECIPE, 2, step_seconds=0.3, num_fragments=4), EIGHT),
        "best-undamped": Cell(_job(_at(1), damping="off")),
        "wide-8-undamped": Cell(replace(_WIDE_EIGHT, damping="off")),
    },
    "fleets": {
        "chars-best-muon-8": Cell(_combined("muon", 2 * _CHARACTER_RATE, 8)),
        "experts": Cell(_combined("scaled_experts", BEST_RATE / 3), CLOSE),
        "unlike-corpora": Cell(_combined("scaled_sites", BEST_RATE)),
        "three-join-halfway": Cell(_delayed(num_late=3)),
        "one-slower": Cell(_delayed(3, step_seconds=(12, 12, 120)), other_baseline=_parallel(2)),
        "six-slower": Cell(_delayed(8, step_seconds=(12, 12, *[96] * 6)), other_baseline=_parallel(2)),
        "two-part-time": Cell(_delayed(num_part_time=2), other_baseline=_parallel(2)),
    },
    "delays": {
        "unequal-steps": Cell(_delayed(step_seconds=(12, 12.4, 13.2, 14.4), jitter=0.05)),
        "short-grace": Cell(_delayed(step_seconds=(60, 62, 66, 72), settings={"max_grace_seconds": 10})),
        "latency-3-steps": Cell(_delayed(link_seconds=3 * STEP_SECONDS, settings={})),
        "latency-12-steps": Cell(_delayed(link_seconds=12 * STEP_SECONDS, settings={})),
        "one-cut-off": Cell(_delayed(outages=_outages(630))),
        "all-cut-off": Cell(_delayed(outages=_outages(645, 630, 640, 635))),
    },
    # Each has the best rate for one machine.
    "families": {
        "llama": _family("Llama", 0.006),
        "qwen3": _family("Qwen3", 0.003),
        "gpt-2": _family("GPT-2", 0.003),
        "gpt-neox": _family("GPT-NeoX", 0.024),
        "bert": _family("BERT decoder", 0.012),
        "opt": _family("OPT", 0.006),
    },
    "short": {
        "short-without-accumulation": Cell(_job(_SHORT, 3, accumulation=1)),
        "short-with-accumulation": Cell(_job(_SHORT, 3), SHORT),
    },
    "post-training": {
        "sft-best-16": Cell(_combined("sft", 0.008, 16), FULL_RATE_PROGRESS),
        "lora-best": Cell(_combined("lora", 0.032, num_fragments=2), FULL_RATE_PROGRESS),
        "dpo-best": Cell(_combined("dpo", 0.001), FULL_RATE_PROGRESS),
        "grpo-best": Cell(_combined("grpo", 0.004), FULL_RATE_PROGRESS),
        "lora-dpo-low": Cell(_combined("lora_dpo", 0.0004, num_fragments=2), PROGRESS),
        "reward-low": Cell(_combined("reward", 0.0002), PROGRESS),
    },
    # These have their usual rates, and are downloaded from the Hub.
    "hub": {
        "minilm": Cell(_combined("minilm", 5e-5), PROGRESS),
        "smollm-lora": Cell(_combined("smollm", 2e-4, num_fragments=2), PROGRESS),
    },
    # Each published algorithm has its own best rate.
    "algorithms": {
        "diloco": _algorithm(0.002, is_synchronous=True, outer_lr=0.7, outer_momentum=0.9),
        "diloco-momentum-0.6": _algorithm(0.002, is_synchronous=True, outer_lr=0.7, outer_momentum=0.6),
        "paper": _algorithm(0.001, preset="paper"),
        "paper-momentum-0.6": _algorithm(0.002, preset="paper", outer_lr=0.7, outer_momentum=0.6),
        "defaults": _algorithm(_CHARACTER_RATE),
    },
    # The cell "best" has the default format, which is int4.
    "formats": {
        "bf16": Cell(_job(_at(1), wire_format="bf16")),
        "int8": Cell(_job(_at(1), wire_format="int8")),
        "int2": Cell(_job(_at(1), wire_format="int2")),
        "low-bandwidth": Cell(_job(_at(1), preset="low-bandwidth")),
    },
}
CELLS = {name: cell for group in GROUPS.values() for name, cell in group.items()}
