"""Runs the simulation of one seed, and describes its outcome."""

import contextlib
import dataclasses
import hashlib
import io
import os
import random
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

import torch

from fault_simulation import endings, result_seeds, seams
from fault_simulation.checks.auxiliary import check_auxiliary
from fault_simulation.checks.causes import check_causes
from fault_simulation.checks.completeness import check_completeness
from fault_simulation.checks.exports import check_exports
from fault_simulation.checks.marks import check_run
from fault_simulation.checks.mirrors import check_mirror
from fault_simulation.checks.results import check_best_models, check_result, ending_began_at
from fault_simulation.checks.schedules import check_schedule
from fault_simulation.departures import departures
from fault_simulation.faults import draw_faults
from fault_simulation.scenario import OUT_OF_MARKS, Scenario, draw_scenario, with_more_marks
from fault_simulation.scheduler import current_process, scheduler
from fault_simulation.script import Script
from fault_simulation.threads import Thread
from fault_simulation.world import World
from hf_diloco.protocol.syncer.membership.members import RETURN_SECONDS
from hf_diloco.storage.events import Leave
from hf_diloco.storage.tape import read_events

_PATIENCE_STEPS, _PATIENCE_SECONDS = 600, 1000.0  # for the end of a run after its last fault
_NUM_PARTS_OF_HOUR = 4  # so that no part is longer than the patience above


class Outcome(NamedTuple):
    scenario: Scenario
    faults: list[str]
    problems: list[str]
    limits: list[str]
    log: list[tuple[float, bool, str]]
    applied: set[str]  # the checks

    @property
    def lacks_marks(self) -> bool:
        """Whether the steps have used up the marks. Branches, rollbacks and training offline can do so in any run."""
        return any(OUT_OF_MARKS in problem for problem in self.problems)

    @property
    def digest(self) -> str:
        """A checksum of the times of all events, which is the same whenever the seed is repeated."""
        return hashlib.sha256(repr([seconds for seconds, _, _ in self.log]).encode()).hexdigest()[:8]

    def schedule(self, *, with_logs: bool) -> str:
        lines = [f"{name}: {value}" for name, value in dataclasses.asdict(self.scenario).items()]
        lines += [f"{seconds:10.2f} s  {text}" for seconds, is_detail, text in self.log if with_logs or not is_detail]
        return "\n".join(lines)


def simulate(seed: int | str, directory: Path, *, has_more_marks: bool = False) -> Outcome:
    """Simulate a seed, a `result/` seed or an ending in an empty directory. Call `seams.install` first."""
    os.chdir(directory)
    torch.default_generator.manual_seed(0)
    scheduler.reset(seed)
    scenario = draw_scenario(seed) if isinstance(seed, int) else _family_of(seed).scenario_of(seed)
    if has_more_marks:
        scenario = with_more_marks(scenario)
    seams.stretch_polling(scenario.step_seconds)
    seams.stand_for(scenario.stands_for)
    seams.replace("storage.tape_parts:PART_BYTES", scenario.tape_part_bytes)
    departures.reset(seed, scenario.rejection_chance)
    script_type = result_seeds.script_of(seed) if _family_of(str(seed)) is result_seeds else Script
    world = World(scenario, random.Random(f"{seed} faults"), script_type)
    seams.replace("syncer.service:write_status", world.write_status)
    operator = scheduler.new_process("operator")
    Thread(partial(_operate, world, seed), process=operator).start()
    with contextlib.redirect_stdout(io.StringIO()):
        scheduler.run(operator)
    return Outcome(scenario, world.main.faults, scheduler.problems, scheduler.limits, scheduler.log, scheduler.applied)


def _family_of(seed: str) -> ModuleType:
    return result_seeds if seed.startswith(result_seeds.PREFIX) else endings


def _operate(world: World, seed: int | str) -> None:
    if isinstance(seed, int):
        _operate_with_faults(world, seed)
    else:
        _family_of(seed).operate(world, seed)
    current_process().kill()


def _operate_with_faults(world: World, seed: int) -> None:
    world.main.start()
    _inject_faults(world, seed)
    if _wait_for_end(world):
        for run in world.runs:
            check_run(world, run)
            check_completeness(run)
            check_best_models(run)
            check_exports(run)
            if run.directory.model.exists():
                check_result(run, ending_began_at(run))
                check_auxiliary(world, run)
        check_causes(world.main)
        check_schedule(world)
        if world.scenario.has_mirror and not scheduler.problems:
            check_mirror(world)
    else:
        status = next(run for run in world.runs if not run.syncer.is_done).status()
        scheduler.fail(f"end: the run is still {status.state!r} at step {status.outer_step}\n{status}")


def _wait_for_end(world: World) -> bool:
    """Return whether all runs end. A stopped site gets an hour, unless the run knows that it has left for good."""

    def have_ended() -> bool:
        return all(run.syncer.is_done for run in world.runs)

    run, step_seconds = world.main, world.scenario.step_seconds
    if world.wait_until(have_ended, _PATIENCE_STEPS + _PATIENCE_SECONDS / step_seconds):
        return True
    departed = run.stopped_ids
    if not run.has_had("extend", "stop_run", "roll_back"):
        leaves = [event for event in read_events(run.directory.tape) if isinstance(event, Leave)]
        departed -= {event.learner_id for event in leaves if event.for_good}
    waits = run.status().waits
    awaits_site = any(wait.reason == "only_reader" and wait.learner_id in departed for wait in waits)
    # If a restore undoes the last steps of learners that have finished, only the absent ones could repeat them.
    awaits_repetition = run.has_had("restore") and any(wait.reason == "restart" and wait.max_seconds for wait in waits)
    if not awaits_site and not awaits_repetition:
        return False
    for _ in range(_NUM_PARTS_OF_HOUR):
        scheduler.restart_count()
        world.wait_until(have_ended, RETURN_SECONDS / _NUM_PARTS_OF_HOUR / step_seconds)
    return have_ended()


def _inject_faults(world: World, seed: int) -> None:
    run, scenario = world.main, world.scenario
    faults = draw_faults(world, seed)
    for fault in faults:
        scheduler.sleep(scenario.step_seconds * world.rng.uniform(0, 3))
        if world.rng.random() < (0.6 if run.faults else 0.95):  # otherwise it overlaps with the last one
            share = world.rng.uniform(0, 2 / (1 + len(faults)))
            goal = len(world.steps) + share * scenario.num_steps * scenario.num_learners
            world.wait_until(lambda goal=goal: len(world.steps) > goal or run.syncer.is_done, _PATIENCE_STEPS)
        scheduler.note(f"FAULT: {fault.__name__.replace('_', ' ')}")
        run.faults.append(fault.__name__)
        fault(world, run)
