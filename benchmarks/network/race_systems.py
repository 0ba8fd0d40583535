"""Defines the systems of race.py, and tunes their settings on a seed that the race does not use."""

import sys
from collections.abc import Callable
from functools import cache
from itertools import product
from pathlib import Path
from typing import NamedTuple

from race_machine import make_model
from race_results import Result
from race_scenario import FAST, LINKS, MACHINES, SLOW, STEP_SECONDS, VERY_SLOW, Entry, Settings

sys.path.append(str(Path(__file__).parents[1] / "quality"))
from runner.equal_quality import equivalent_share
from runner.hill_climb import hill_climb

Measure = Callable[[Entry], Result]


class System(NamedTuple):
    """A competitor.

    Attributes:
        file: The module that runs it.
        settings: Its settings on each kind of link on which it races.
        candidates: Further settings. The search for each kind of link starts from the best of them.
        extrapolated: The links on which it would need hours, so that only a few steps are timed.
    """

    file: str
    settings: dict[str, Settings]
    candidates: tuple[Settings, ...] = ()
    extrapolated: tuple[str, ...] = ()


# The peers' timeouts suit frequent failures. By default, torchrun waits 15 s for a dead machine and then 30 s for
# another one, and torchft waits 5 s for a dead replica.
_DDP = {
    "rendezvous": "keep_alive_interval=1,keep_alive_max_attempt=3,last_call_timeout=2",
    "timeout_seconds": 10,
    "checkpoint_steps": 1,
}
_TORCHFT = {
    "lighthouse": {"heartbeat_timeout_ms": 1000, "join_timeout_ms": 10_000, "quorum_tick_ms": 100},
    "timeout_seconds": 5,
}
# On a very slow link, transfers take minutes, and heartbeats queue behind them. A shorter join timeout would leave a
# replica out of each quorum, so that one of them is always recovering.
_PATIENT_DDP = _DDP | {"rendezvous": "keep_alive_interval=5,last_call_timeout=2", "timeout_seconds": 300}
_PATIENT_TORCHFT = {
    "lighthouse": {"heartbeat_timeout_ms": 10_000, "join_timeout_ms": 300_000, "quorum_tick_ms": 100},
    "timeout_seconds": 300,
}
_TORCHFT_BY_LINKS = {FAST: _TORCHFT, SLOW: _TORCHFT, VERY_SLOW: _PATIENT_TORCHFT}
_TORCHFT_DILOCO = (
    {"interval": 2, "delay": 0, "alpha": 0.0, "outer_lr": 1.0, "momentum": 0.2},
    {"interval": 4, "delay": 0, "alpha": 0.0, "outer_lr": 1.0, "momentum": 0.2},
    {"interval": 4, "delay": 0, "alpha": 0.0, "outer_lr": 1.0, "momentum": 0.5},
    {"interval": 4, "delay": 1, "alpha": 0.5, "outer_lr": 1.0, "momentum": 0.2},
    {"interval": 8, "delay": 0, "alpha": 0.0, "outer_lr": 1.0, "momentum": 0.5},
    {"interval": 8, "delay": 1, "alpha": 0.5, "outer_lr": 1.0, "momentum": 0.2},
    {"interval": 8, "delay": 1, "alpha": 0.5, "outer_lr": 1.0, "momentum": 0.5},
    {"interval": 16, "delay": 0, "alpha": 0.0, "outer_lr": 1.0, "momentum": 0.5},
    {"interval": 16, "delay": 0, "alpha": 0.0, "outer_lr": 0.7, "momentum": 0.8},
    {"interval": 50, "delay": 0, "alpha": 0.0, "outer_lr": 1.0, "momentum": 0.5},
    {"interval": 50, "delay": 24, "alpha": 0.5, "outer_lr": 1.0, "momentum": 0.2},
    {"interval": 50, "delay": 24, "alpha": 0.5, "outer_lr": 1.0, "momentum": 0.5},
    {"interval": 100, "delay": 0, "alpha": 0.0, "outer_lr": 1.0, "momentum": 0.3},
    {"interval": 100, "delay": 28, "alpha": 0.5, "outer_lr": 1.0, "momentum": 0.3},
    # DiLoCo often prefers half of one machine's rate.
    {"interval": 4, "delay": 1, "alpha": 0.5, "outer_lr": 1.0, "momentum": 0.5, "learning_rate": 0.002},
    {"interval": 50, "delay": 24, "alpha": 0.5, "outer_lr": 1.0, "momentum": 0.5, "learning_rate": 0.002},
)
# PyTorch's Nesterov momentum must be positive, so the first value stands for no momentum.
_MOMENTUMS = (0.001, 0.2, 0.5, 0.8, 0.9)
_OURS = {"syncer": "--recipe-learners 1"}
ALONE, OURS = "One machine", "hf-diloco"
SYSTEMS = {
    "DDP": System("race_ddp.py", {FAST: _DDP, SLOW: _DDP, VERY_SLOW: _PATIENT_DDP}, extrapolated=(VERY_SLOW,)),
    "DDP, instant starts": System("race_ddp.py", {FAST: _DDP | {"start_seconds": 0}}),
    "torchft, every step": System("race_torchft.py", _TORCHFT_BY_LINKS, extrapolated=(VERY_SLOW,)),
    "torchft, DiLoCo": System("race_torchft.py", _TORCHFT_BY_LINKS, _TORCHFT_DILOCO),
    OURS: System("race_diloco.py", {FAST: _OURS, SLOW: _OURS, VERY_SLOW: _OURS}),
}
TUNING_SEED = 0
FIRST_RECIPE = {"learning_rate": 0.004, "warmup_share": 0.2}
# A quorum, an all-reduce and a commit of torchft take about this many round trips between two hosts.
_ROUND_TRIPS_PER_SYNC = 6
_NUM_TORCHFT_FRAGMENTS = 2


def tune_recipe(steps: int, measure: Measure) -> Settings:
    """Halve and double the rate and the warm-up, alone and together, while that lowers one machine's loss."""

    def loss(recipe: Settings) -> float:
        return measure(Entry(ALONE, recipe, steps, TUNING_SEED)).loss

    def neighbors(recipe: Settings) -> list[Settings]:
        rates, shares = ([value, value / 2, value * 2] for value in recipe.values())
        return [{"learning_rate": rate, "warmup_share": share} for rate, share in product(rates, shares) if share < 1]

    return hill_climb(FIRST_RECIPE, neighbors, loss)


def share_of_recipe(result: Result, measure: Measure) -> float:
    """Return the share of the recipe with which one machine reaches the loss of a run, on the same seed."""
    entry = result.entry
    recipe = tune_recipe(entry.steps, measure)

    def loss_at(share: float) -> float:
        return measure(Entry(ALONE, recipe, round(share * entry.steps), entry.seed)).loss

    return equivalent_share(result.loss, loss_at)


@cache
def num_parameters() -> int:
    return make_model(0).num_parameters()


def _expected_step_seconds(candidate: Settings, links: str) -> float:
    """Estimate the mean time of a step of torchft's DiLoCo, including the transfers that it does not overlap."""
    link = LINKS[links]
    if link is None:
        return STEP_SECONDS
    fragment_bits = 32 * num_parameters() / _NUM_TORCHFT_FRAGMENTS
    ring_bits = 2 * (len(MACHINES) - 1) / len(MACHINES) * fragment_bits
    sync_seconds = ring_bits / (link.mbps * 1e6) + _ROUND_TRIPS_PER_SYNC * 2 * link.round_trip_ms / 1000
    waited_seconds = max(sync_seconds - candidate["delay"] * STEP_SECONDS, 0)
    return STEP_SECONDS + waited_seconds * _NUM_TORCHFT_FRAGMENTS / candidate["interval"]


def _diloco_neighbors(candidate: Settings) -> list[Settings]:
    """Return the settings with half and twice the learning rate, and with the next lower and higher momentum."""
    lower = [momentum for momentum in _MOMENTUMS if momentum < candidate["momentum"]]
    higher = [momentum for momentum in _MOMENTUMS if momentum > candidate["momentum"]]
    changes = [{"learning_rate": candidate["learning_rate"] * factor} for factor in (0.5, 2)]
    changes += [{"momentum": momentum} for momentum in lower[-1:] + higher[:1]]
    return [candidate | change for change in changes]


def tune(name: str, links: str, steps: int, measure: Measure) -> Settings:
    """Return the settings that a system races with. If it has candidates, search for the most efficient settings."""
    system, recipe = SYSTEMS[name], tune_recipe(steps, measure)
    if not system.candidates:
        return recipe | system.settings[links]

    def cost(candidate: Settings) -> float:
        untimed = measure(Entry(name, system.settings[FAST] | candidate, steps, TUNING_SEED))
        return -share_of_recipe(untimed, measure) / _expected_step_seconds(candidate, links)

    start = min((recipe | candidate for candidate in system.candidates), key=cost)
    return system.settings[links] | hill_climb(start, _diloco_neighbors, cost)
