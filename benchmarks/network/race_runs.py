"""Runs one system for race.py, kills its machines, and measures what its processes leave behind."""

import gc
import itertools
import json
import math
import time
from pathlib import Path
from types import ModuleType

import torch
from emulated_hosts import Hosts, emulated_hosts
from race_machine import Pass, Retained, held_out_loss, warm_up
from race_results import Result
from race_scenario import BATCH_SECONDS, BATCHES_PER_STEP, LINKS, MACHINES, SERVER, Entry

# A longer gap between two batches counts as a pause, and a shorter one as the overhead of a step.
PAUSE_SECONDS = 0.5


def _drive(system: ModuleType, hosts: Hosts, entry: Entry, began_at: float) -> None:
    """Start, kill and replace the machines until one of them has saved the model."""
    patience_seconds = 600 + entry.steps * BATCHES_PER_STEP * BATCH_SECONDS

    def has_model() -> bool:
        return any(hosts.directory.glob("*.model"))

    def wait_for_clock(seconds: float) -> None:
        hosts.wait_until(lambda: time.monotonic() >= began_at + seconds, "the clock", patience_seconds)

    for index in MACHINES:
        system.start_machine(hosts, index, entry)
    for kill in entry.kills:
        wait_for_clock(kill.at)
        hosts.kill(kill.machine)
        wait_for_clock(kill.replaced_at)
        if not has_model():
            system.start_machine(hosts, kill.machine, entry)
    hosts.wait_until(has_model, "the model", patience_seconds)


def active_seconds(passes: list[Pass]) -> float:
    """Return the time from the first of a process's passes to the end of its last, without the pauses."""
    gaps = [later.began_at - earlier.ended_at for earlier, later in itertools.pairwise(passes)]
    return passes[-1].ended_at - passes[0].began_at - sum(gap for gap in gaps if gap > PAUSE_SECONDS)


def _read_passes(path: Path) -> list[Pass]:
    return [Pass(*json.loads(line)) for line in path.read_text().splitlines()]


def retained_curve(retained: list[Retained], entry: Entry, began_at: float, seconds: float) -> list[list[float]]:
    """Return the retained share of the recipe at its last change in each second of the run."""
    points = {0: [0.0, 0.0]}
    for at, num_batches in retained:
        clock = min(at - began_at, seconds)
        points[math.ceil(clock)] = [round(clock, 1), round(num_batches / (entry.steps * BATCHES_PER_STEP), 3)]
    return list(points.values())


def run(system: ModuleType, entry: Entry, source: str, directory: Path) -> Result:
    """Train with the module of a system, which has ``prepare``, ``start_machine`` and ``read_retained``."""
    warm_up()
    # Collections in the forked processes would copy the pages that they share.
    gc.freeze()
    with emulated_hosts([LINKS.get(entry.links) for _ in (*MACHINES, SERVER)], directory) as hosts:
        system.prepare(hosts, entry)
        began_at = time.monotonic()
        _drive(system, hosts, entry, began_at)
        num_bytes = sum(sum(hosts.traffic(index)) for index in MACHINES)
    ended_at, weights = min(map(torch.load, directory.glob("*.model")), key=lambda saved: saved[0])
    loss, seconds = held_out_loss(weights), round(ended_at - began_at, 1)
    if not entry.links:
        return Result(entry, source, loss)
    processes = [_read_passes(path) for path in directory.glob("*.passes") if path.stat().st_size]
    passes = list(itertools.chain(*processes))
    num_batches = sum(one.num_batches for one in passes)
    return Result(
        entry,
        source,
        loss,
        seconds,
        num_batches,
        paused_seconds=round(entry.machine_seconds(seconds) - sum(map(active_seconds, processes)), 1),
        overrun_seconds=round(sum(one.ended_at - one.began_at for one in passes) - num_batches * BATCH_SECONDS, 1),
        overslept_seconds=round(sum(one.overslept_seconds for one in passes), 1),
        num_bytes=num_bytes,
        retained=retained_curve(system.read_retained(directory), entry, began_at, seconds),
    )
