"""Tests when a run damps its learners' rate, and how much of the syncer's time it spends on whitening."""

import math
import re
import statistics
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from hf_diloco import SyncerConfig
from hf_diloco.algorithm.damping import Damping
from hf_diloco.protocol.damping_obstacle import DampingObstacle
from hf_diloco.protocol.schedule import Schedule, StepSpec
from hf_diloco.syncer.merge import updates
from hf_diloco.syncer.monitoring.formatting import complete_lines
from hf_diloco.syncer.status import builder
from hf_diloco.syncer.status.accounting import Ledger
from hf_diloco.tools.simulate.real_size import RealSize
from hf_diloco.tools.simulate.virtual_network import Speed
from hf_diloco.tools.simulate.virtual_run import VirtualRun

pytestmark = pytest.mark.fast

INTERVAL, NUM_STEPS, LARGE = 8, 64, 0.15


class Wandering:
    """A matrix that takes a random walk. ``sizes`` gives the relative distance per interval, in parts of the run."""

    schedule = Schedule()
    step_spec = StepSpec(is_scalable=True)

    def __init__(self, seed, sizes, width=64, **attributes):
        vars(self).update(attributes)
        self.shapes = {"weight": (128, width)}
        self.values = torch.ones(128, width)
        self.factors = []
        self._sizes = sizes
        self._generator = torch.Generator().manual_seed(seed)

    def begin_step(self, global_step):
        self._size = self._sizes[global_step * len(self._sizes) // (NUM_STEPS + 1)]
        self.factors.append(self.schedule.damping_factor)

    def end_step(self):
        length = self._size * self.factors[-1] * self.values.square().mean().sqrt() / math.sqrt(INTERVAL)
        self.values += length * torch.randn(self.values.shape, generator=self._generator)
        return 10

    def forget(self):
        pass

    def _part(self, fragment):
        (part,) = fragment.slices
        return self.values[part.first_row : part.last_row].view(-1)

    def read(self, fragment):
        return self._part(fragment).clone()

    def add_(self, fragment, correction):
        self._part(fragment).add_(correction)

    def write_(self, fragment, value):
        self._part(fragment).copy_(value)


class Run(VirtualRun):
    def __init__(self, *sizes, num_learners=4, step_seconds=1.0, stands_for=None, model=(), **settings):
        defaults = {"total_steps": NUM_STEPS, "sync_every": INTERVAL, "num_fragments": 2}
        config = SyncerConfig(**defaults | settings, recipe_learners=num_learners)
        models = [Wandering(seed, sizes, **dict(model)) for seed in range(num_learners)]
        self.models = models
        self.factors = models[0].factors
        self.merges = []
        speeds = [Speed(step_seconds=step_seconds)] * num_learners
        super().__init__(config, models, speeds, self._note, stands_for=stands_for)

    def _note(self, kind, **fields):
        if kind == "round":
            self.merges.append(fields)

    def finished(self):
        self.run()
        return self

    @property
    def status(self):
        return self.syncer.ledger.status({}, self.now)

    @property
    def block_rows(self):
        return [merge["damping"][1] for merge in self.merges if merge.get("damping")]


@pytest.mark.parametrize(("size", "factor"), [(0.003, 1), (0.023, 1), (0.029, 0.841), (0.04, 0.707), (LARGE, 0.5)])
def test_rate_falls_only_for_large_updates(size, factor):
    run = Run(size).finished()
    assert min(run.factors) == run.factors[-1] == factor
    assert bool(run.block_rows) == bool(run.status.damping) == (factor != 1)
    assert run.status.merges_damped == len(run.block_rows)


@pytest.mark.parametrize(("num_learners", "factor"), [(1, 1), (2, 0.707), (3, 0.577), (6, 0.5)])
def test_few_learners_limit_the_factor(num_learners, factor):
    run = Run(LARGE, num_learners=num_learners).finished()
    assert (min(run.factors), run.status.damping_obstacles) == (factor, {})


def test_rate_returns_as_updates_shrink():
    run = Run(LARGE, 0.04, 0.01).finished()
    assert [run.factors[step] for step in (20, 41, -1)] == [0.5, 0.707, 1]


def test_merge_gets_the_mean_factor_of_its_steps():
    run = Run(0.01, LARGE, num_learners=3)
    run.set_speed(1, Speed(step_seconds=1.5, link_seconds=0.8))
    run.at(34, lambda: run.cut(2, seconds=7))  # It misses the start of damping.
    merges = [merge for merge in run.finished().merges if merge["participants"]]
    for merge in merges:
        total = weight = 0
        for update in (one for one in merge["participants"] if one.get("diverged_at") is None):
            factors = run.models[update["learner_id"]].factors[update["at_step"] - update["steps"] : update["at_step"]]
            total += update["weight"] * statistics.fmean(factors)
            weight += update["weight"]
        mean = total / weight if weight else 1
        assert (merge.get("damping") or [1])[0] == pytest.approx(mean if mean < 2**-0.125 else 1, abs=0.001)
    assert len({merge["damping"][0] for merge in merges if merge.get("damping")}) > 2


def test_last_learner_returns_to_its_own_rate():
    run = Run(LARGE, num_learners=2)
    run.run(until=30)
    assert run.syncer.rounds.damper.merged_factor == 0.707
    run.crash(1, away_seconds=1000)
    run.run(until=NUM_STEPS)
    assert (run.factors[25], run.factors[-1]) == (0.707, 1)
    assert run.syncer.rounds.damper.merged_factor == 1  # A restart would otherwise damp its steps.


@pytest.mark.parametrize(
    "options",
    [
        {"outer_boost": 1.0},
        {"merge": "rms", "outer_lr": 0.9},
        {"merge": "rms", "outer_momentum": 0.5},
        {"merge": "rda"},
        {"on_arrival": "overwrite"},
        {"model": {"width": 32}},
        {"model": {"adapters": ("weight",)}},
        {"model": {"uses_muon": True}},
    ],
    ids=str,
)
def test_explicit_settings_and_other_models_are_not_damped(options):
    run = Run(LARGE, num_learners=2, **options).finished()
    assert (set(run.factors), run.block_rows, run.status.damping) == ({1}, [], None)


UNTRAINED = {"is_untrained": True}


@pytest.mark.parametrize("model", [{}, {"width": 8}, {"step_spec": StepSpec()}], ids=str)
def test_run_from_scratch_is_whitened_however_small_its_updates_are(model):
    run = Run(0.003, model=UNTRAINED | model).finished()
    merges = [merge for merge in run.merges if merge["participants"]]
    assert {tuple(merge["damping"]) for merge in merges} == {(1, model.get("width", 64), True, 1)}
    assert set(run.factors) == {1}
    assert run.status.merges_damped == 0
    assert run.status.damping == f"{len(merges)} of {len(run.merges)} merges whitened"


@pytest.mark.parametrize(
    "options",
    [
        {"num_learners": 1},
        {"damping": "off"},
        {"merge": "rda"},
        {"model": UNTRAINED | {"adapters": ("weight",)}},
        {"model": UNTRAINED | {"uses_muon": True}},
    ],
    ids=str,
)
def test_run_from_scratch_is_not_whitened_alone_or_with_other_settings(options):
    run = Run(LARGE, **{"model": UNTRAINED} | options).finished()
    assert (set(run.factors), run.block_rows, run.status.damping) == ({1}, [], None)


@pytest.mark.parametrize(("num_learners", "factor"), [(2, 1), (3, 0.667), (4, 0.5), (8, 0.5)])
def test_run_from_scratch_lowers_the_rate_only_for_more_than_two_learners(num_learners, factor):
    run = Run(LARGE, num_learners=num_learners, model=UNTRAINED).finished()
    assert (min(run.factors), run.status.damping_obstacles) == (factor, {})


@pytest.mark.parametrize(("model", "factors"), [({}, (1, 1)), (UNTRAINED, (1, 0.707))], ids=str)
def test_large_fleet_is_damped_at_less_noise_only_from_scratch(model, factors):
    assert tuple(Run(0.02, num_learners=count, model=model).finished().factors[-1] for count in (4, 8)) == factors


@pytest.mark.parametrize(("step_seconds", "is_named"), [(1.5, False), (0.5, True), (0.15, True)])
def test_status_names_the_cores_that_the_syncer_lacks(step_seconds, is_named, monkeypatch):
    monkeypatch.setenv("HF_DILOCO_SYNCER_THREADS", "1")
    run = on_one_core(step_seconds, model=UNTRAINED)
    run.run(until=NUM_STEPS * step_seconds * 0.75)
    needed = re.findall(
        r"The syncer needs about (\d+) cores instead of 1\.", builder._while_running(run.syncer, run.now).damping
    )
    assert bool(needed) == is_named
    assert all(1 < int(count) <= 1.5 / step_seconds for count in needed)


def test_status_says_why_large_updates_were_not_damped():
    run = Run(LARGE, num_learners=2, model={"step_spec": StepSpec()}).finished()
    assert (set(run.factors), run.block_rows) == ({1}, [])
    num_prevented = run.status.damping_obstacles["optimizer"]
    assert len(run.merges) / 2 < num_prevented < len(run.merges)
    line = f"0 of {len(run.merges)} merges whitened; {num_prevented} could not be damped, because a learner's optimizer"
    assert any(line in text and "Use Adam" in text for text in complete_lines(run.status))


def test_learner_with_another_optimizer_suspends_damping_only_while_it_is_connected():
    run = Run(LARGE, num_learners=3)
    run.run(until=18)
    run._hello = replace(run._hello, step=StepSpec())
    run.crash(2, away_seconds=1)
    run.at(40, lambda: run.crash(2, away_seconds=1000))
    run.run(until=NUM_STEPS)
    assert (run.factors[16], set(run.factors[25:39]), run.factors[-1]) == (0.577, {1}, 0.707)


def test_matrix_that_is_wider_than_one_block_is_damped():
    assert Run(LARGE, num_learners=2, model={"width": 33}).finished().block_rows[-1] == 33


def on_one_core(step_seconds, **options):
    """Return a run whose model stands for one of width 1,198."""
    return Run(LARGE, step_seconds=step_seconds, stands_for=RealSize(2 * 10**8, 1), num_learners=2, **options)


@pytest.mark.parametrize(("step_seconds", "block_rows"), [(1.5, 64), (0.9, 32), (0.5, 16), (0.2, None)])
def test_blocks_fit_the_time_of_the_syncer(step_seconds, block_rows, monkeypatch):
    logged = []
    monkeypatch.setattr(updates.logger, "info", lambda text, *values: logged.append(text % values))
    run, undamped = on_one_core(step_seconds).finished(), on_one_core(step_seconds, damping="off").finished()
    assert len(run.merges) == len(undamped.merges)
    assert (run.merges[-3].get("damping") or [1, None])[1] == block_rows
    is_busy = block_rows is None
    assert sum("too busy" in text for text in logged) == ("too busy" in run.status.damping) == is_busy


def test_early_merges_give_way_to_damping():
    run = on_one_core(0.75, sync_every="auto").finished()
    undamped = on_one_core(0.75, sync_every="auto", damping="off").finished()
    assert (run.status.damping_obstacles, set(run.block_rows)) == ({}, {64})
    assert run.mean_interval > 1.5 * undamped.mean_interval


def test_mostly_idle_syncer_damps_steps_of_25_milliseconds():
    run = Run(LARGE, step_seconds=0.025, stands_for=RealSize(4 * 10**6, num_syncer_cores=1)).finished()
    assert (run.factors[-1], run.status.damping_obstacles) == (0.5, {})


def test_learner_that_leaves_does_not_wait_for_large_blocks():
    run = Run(LARGE, stands_for=RealSize(2 * 10**8))
    run.run(until=33)
    num_earlier = len(run.block_rows)
    run.preempt(1, notice_seconds=10, away_seconds=1000)
    run.run(until=60)
    assert run.block_rows[num_earlier - 1] == run.block_rows[-1] == 64
    assert 16 in run.block_rows[num_earlier:]


@pytest.mark.parametrize(
    ("marks", "is_named"),
    [("B" + "D" * 9, False), ("BB" + "D" * 9, True), ("D" * 300 + "B" * 23, False), ("D" * 300 + "B" * 24, True)],
    ids=["once", "often", "briefly at present", "at present"],
)
def test_busy_syncer_is_named_only_while_it_matters(marks, is_named):
    ledger = Ledger(num_fragments=1)
    for mark in marks:
        choices = (Damping(0.5, 64), None) if mark == "D" else (None, DampingObstacle.BUSY_SYNCER)
        ledger.damping.add(SimpleNamespace(damping=choices[0], damping_obstacle=choices[1]))
    assert ("too busy. Give it more cores" in ledger.status({}, 0).damping) == is_named
    assert ledger.status({}, 0).damping_obstacles == {"busy_syncer": marks.count("B")}
    # Neither the model card nor a run that has turned damping off gets the remedy.
    for line in (ledger.damping.describe(len(marks)), ledger.status({}, 0, wants_damping=False).damping):
        assert ("too busy" in line, "cores" in line) == (is_named, False)
