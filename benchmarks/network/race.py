"""Race DDP, torchft and hf-diloco on machines that crash, and compare their efficiency at equal quality.

Three machines pre-train a byte-level Llama with a recipe for one machine. Each is a network namespace behind its own
link. So is a fourth host, which never fails, and runs the rendezvous store, the lighthouse or the syncer. Fast links
are unlimited. On slow ones, a round trip between two hosts takes 50 ms. Batches are slowed by sleeping, so that all
hosts fit on two cores.

Every system gets the same kills, so a slower one does not get more of them. A kill is a SIGKILL of all processes of a
machine, which closes their connections. The machine is replaced after 20 s. Libraries are imported ahead of time, and
each new training process sleeps 5 s instead. That includes the workers that torchrun restarts on the other machines.
"DDP, instant starts" omits this sleep, to show what it costs. The clock stops when the first machine saves the model.

The efficiency is the time that one reliable machine needs for the same held-out loss, divided by the time that the
three machines were up. All systems use the learning rate that is best for one machine on seed 0. torchft's DiLoCo also
gets the best of several settings on that seed, while hf-diloco uses its defaults.

Needs root, gcc, iproute2, idle cores, torchft 0.2.0, and OpenTelemetry 1.39, which torchft can still import. A stored
run is repeated only if its code has changed. All runs together take about an hour.
"""

from __future__ import annotations

import argparse
import importlib.util
import os
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import NamedTuple

from race_machine import loss_alone
from race_results import RESULTS, Result, read_results, store_result
from race_runs import run
from race_scenario import BATCH_SECONDS, BATCHES_PER_STEP, FAST, LINKS, SLOW, START_SECONDS, Entry, Settings, draw_kills

sys.path.append(str(Path(__file__).parents[1] / "quality"))
from equal_quality import equivalent_share
from source_stamp import files_used_by, package_files, source_stamp

Measure = Callable[[Entry], Result]


class System(NamedTuple):
    """A competitor, with the file that runs it and the settings among which it may choose."""

    file: str
    candidates: list[Settings]
    links: tuple[str, ...] = (FAST, SLOW)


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
_TORCHFT_DILOCO = [
    {"interval": 16, "delay": 1, "alpha": 0.5, "outer_lr": 1.0, "momentum": 0.5},
    {"interval": 8, "delay": 1, "alpha": 0.5, "outer_lr": 1.0, "momentum": 0.5},
    {"interval": 8, "delay": 1, "alpha": 0.5, "outer_lr": 0.7, "momentum": 0.8},
    {"interval": 4, "delay": 0, "alpha": 0.0, "outer_lr": 1.0, "momentum": 0.2},
    {"interval": 8, "delay": 1, "alpha": 0.5, "outer_lr": 1.0, "momentum": 0.6, "learning_rate": 5e-4},
    {"interval": 4, "delay": 0, "alpha": 0.0, "outer_lr": 1.4, "momentum": 0.05},
    {"interval": 4, "delay": 0, "alpha": 0.0, "outer_lr": 0.5, "momentum": 0.7},
]
ALONE, OURS = "One machine", "hf-diloco"
SYSTEMS = {
    "DDP": System("race_ddp.py", [_DDP]),
    "DDP, instant starts": System("race_ddp.py", [_DDP | {"start_seconds": 0}], (FAST,)),
    "torchft, every step": System("race_torchft.py", [_TORCHFT], (FAST,)),
    "torchft, DiLoCo": System("race_torchft.py", [_TORCHFT | own for own in _TORCHFT_DILOCO]),
    OURS: System("race_diloco.py", [{"syncer": "--recipe-learners 1"}]),
}
TUNING_SEED, SEED = 0, 1
NUM_STEPS, NUM_KILLS = 400, 5
LEARNING_RATES = (5e-4, 1e-3, 2e-3, 4e-3)


def source_of(system: str) -> str:
    """Return the stamp of the code on which a system's results depend."""
    folder = Path(__file__).parent
    if system == ALONE:
        return source_stamp(files_used_by(folder / "race_machine.py"))
    files = [folder / SYSTEMS[system].file, folder / "long_path.c", *files_used_by(folder / "race_runs.py")]
    stamp = source_stamp(files + package_files() if system == OURS else files)
    return f"{stamp}, torchft {version('torchft')}" if system.startswith("torchft") else stamp


def recorded_run(path: Path, directory: Path, entry: Entry) -> Result:
    """Return the result of a run, after making and storing it if it is missing or from other code."""
    source = source_of(entry.system)
    for result in read_results(path):
        if (result.entry, result.source) == (entry, source):
            return result
    if entry.system == ALONE:
        result = Result(entry, source, loss_alone(entry))
    else:
        system = importlib.import_module(Path(SYSTEMS[entry.system].file).stem)
        result = run(system, entry, source, Path(tempfile.mkdtemp(prefix=f"{system.__name__}-", dir=directory)))
    print(f"{entry}: loss {result.loss:.3f}", flush=True)
    store_result(path, result)
    return result


def tune(system: str, steps: int, measure: Measure) -> Settings:
    """Return the settings that a system races with."""
    if system == ALONE:
        candidates = [{"learning_rate": rate} for rate in LEARNING_RATES]
    else:
        recipe = tune(ALONE, steps, measure)
        candidates = [recipe | own for own in SYSTEMS[system].candidates]
    if len(candidates) == 1:
        return candidates[0]
    return min(candidates, key=lambda settings: measure(Entry(system, settings, steps, TUNING_SEED)).loss)


def efficiency(result: Result, measure: Measure) -> float:
    """Return the efficiency at equal quality. One machine is charged only for its start and its batches."""
    entry = result.entry
    recipe = tune(ALONE, entry.steps, measure)

    def loss_at(share: float) -> float:
        return measure(Entry(ALONE, recipe, round(share * entry.steps), entry.seed)).loss

    num_batches = equivalent_share(result.loss, loss_at) * entry.steps * BATCHES_PER_STEP
    return (START_SECONDS + num_batches * BATCH_SECONDS) / entry.machine_seconds(result.seconds)


def race(options: argparse.Namespace, measure: Measure) -> list[Result]:
    settings = {system: tune(system, options.steps, measure) for system in options.systems}
    return [
        measure(Entry(system, settings[system], options.steps, options.seed, links, options.kills))
        for links in options.links
        for system in options.systems
        if links in SYSTEMS[system].links
    ]


def table(results: list[Result], measure: Measure) -> str:
    lines = ["| Links | System | Seconds | Paused | Loss | Efficiency |", "|---|---|--:|--:|--:|--:|"]
    for result in results:
        entry = result.entry
        paused_percent = 100 * result.paused_seconds / entry.machine_seconds(result.seconds)
        cells = [entry.links, entry.system, f"{result.seconds:.0f}", f"{paused_percent:.0f}%", f"{result.loss:.3f}"]
        lines.append(f"| {' | '.join(cells)} | {efficiency(result, measure):.2f} |")
    return "\n".join(lines)


def parse_options(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    parser.add_argument("--links", nargs="*", choices=LINKS, default=list(LINKS), help="without a value, only tune")
    parser.add_argument("--seed", type=int, default=SEED)
    parser.add_argument("--steps", type=int, default=NUM_STEPS)
    parser.add_argument("--kills", type=int, default=NUM_KILLS)
    parser.add_argument("--results", type=Path, default=RESULTS)
    parser.add_argument("--keep", type=Path, help="a directory in which to leave the logs and files of the runs")
    parser.add_argument("--in-namespace", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    if options.seed == TUNING_SEED:
        parser.error(f"Seed {TUNING_SEED} is reserved for tuning. Choose another --seed.")
    try:
        draw_kills(options.steps, options.seed, options.kills)
    except ValueError as error:
        parser.error(str(error))
    return options


def main() -> None:
    options = parse_options(sys.argv[1:])
    if any(system.startswith("torchft") for system in options.systems) and not importlib.util.find_spec("torchft"):
        raise SystemExit("torchft is not installed. Install it, or name only the other --systems.")
    if not options.in_namespace:
        # The peers are forked from this process, which must therefore have no pool of threads.
        os.environ["OMP_NUM_THREADS"] = "1"
        os.execvp("unshare", ["unshare", "--net", sys.executable, *sys.argv, "--in-namespace"])
    with tempfile.TemporaryDirectory() as temporary:
        directory = Path(options.keep or temporary).absolute()
        directory.mkdir(parents=True, exist_ok=True)
        measure = partial(recorded_run, options.results, directory)
        print(table(race(options, measure), measure))


if __name__ == "__main__":
    main()
