"""Race DDP, torchft and hf-diloco on machines that crash, and compare their efficiency at equal quality.

Three machines pre-train a Llama with a BPE vocabulary and a recipe for one machine. Each is a network namespace behind
its own link. So is a fourth host, which never fails, and runs the rendezvous store, the lighthouse or the syncer. Fast
links are unlimited. On the others, a round trip between two hosts takes 50 ms. At 1 Mbit/s, the model in bf16 takes 20
steps to upload. Batches are slowed by sleeping, so that all hosts fit on two cores.

Every system gets the same kills, so a slower one does not get more of them. A kill is a SIGKILL of all processes of a
machine, which closes their connections. The machine is replaced after 20 s. Libraries are imported ahead of time, and
each new training process sleeps 5 s instead. That includes the workers that torchrun restarts on the other machines.
"DDP, instant starts" omits this sleep, to show what it costs. The clock stops when the first machine saves the model.
At 1 Mbit/s, no machine is killed, because one recovery of torchft would outlast the time between two kills.

The efficiency is the time that one reliable machine needs for the same held-out loss, divided by the time that the
three machines were up. All systems use the learning rate and the warm-up that are best for one machine on seed 0.
torchft's DiLoCo is tuned further for each link on that seed, while hf-diloco uses its defaults. The search takes the
best of several settings, and then changes its rate and its momentum until neither helps.
A system that would need hours takes only a few steps, and its time and its traffic are extrapolated.

Needs root, gcc, iproute2, dict-gcide, idle cores, torchft 0.2.0, and OpenTelemetry 1.39, which torchft can still
import. A stored run is repeated only if its code has changed. All runs together take about two hours.
"""

import argparse
import importlib.util
import os
import sys
import tempfile
from dataclasses import replace
from functools import cache, partial
from importlib.metadata import version
from itertools import product
from pathlib import Path

from race_machine import loss_alone
from race_results import RESULTS, Result, read_results, store_result
from race_runs import run
from race_scenario import BATCH_SECONDS, BATCHES_PER_STEP, LINKS, MACHINES, START_SECONDS, VERY_SLOW, Entry, draw_kills
from race_systems import ALONE, OURS, SYSTEMS, TUNING_SEED, Measure, share_of_recipe, tune, tune_recipe

sys.path.append(str(Path(__file__).parents[1] / "quality"))
from runner.source_stamp import files_used_by, package_files, source_stamp

SEED = 1
NUM_STEPS, NUM_KILLS = 400, 5
NUM_SAMPLE_STEPS = 4


def source_of(system: str) -> str:
    """Return the stamp of the code on which a system's results depend."""
    folder = Path(__file__).parent
    files = [folder.parent / "quality" / "workloads" / "text.py", *files_used_by(folder / "race_machine.py")]
    if system == ALONE:
        return source_stamp(files)
    files += [folder / SYSTEMS[system].file, folder / "long_path.c", *files_used_by(folder / "race_runs.py")]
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


@cache
def _published_results() -> list[Result]:
    return read_results(RESULTS)


def stored_run(entry: Entry) -> Result:
    """Return a published result, whichever code produced it."""
    return next(result for result in _published_results() if result.entry == entry)


def _seconds_alone(result: Result, measure: Measure) -> float:
    """Return the time that one machine needs for the loss of a run, counting only its start and its batches."""
    num_batches = share_of_recipe(result, measure) * result.entry.steps * BATCHES_PER_STEP
    return START_SECONDS + num_batches * BATCH_SECONDS


def speedup(result: Result, measure: Measure) -> float:
    """Return the speedup at equal quality."""
    return _seconds_alone(result, measure) / result.seconds


def efficiency(result: Result, measure: Measure) -> float:
    """Return the efficiency at equal quality."""
    return _seconds_alone(result, measure) / result.entry.machine_seconds(result.seconds)


def extrapolate(entry: Entry, measure: Measure) -> Result:
    """Time a few steps of a system that synchronizes at every step, and so trains the same model as one machine."""
    sample = measure(replace(entry, steps=NUM_SAMPLE_STEPS, num_kills=0))
    batch_seconds = BATCH_SECONDS + sample.overrun_seconds / sample.num_batches
    step_seconds = batch_seconds * BATCHES_PER_STEP / len(MACHINES)
    seconds = START_SECONDS + entry.steps * step_seconds
    alone = measure(Entry(ALONE, tune_recipe(entry.steps, measure), entry.steps, entry.seed))
    retained = [[0.0, 0.0], [START_SECONDS, 0.0], [seconds, 1.0]]
    num_bytes = sample.num_bytes * entry.steps // NUM_SAMPLE_STEPS
    return Result(
        entry, sample.source, alone.loss, seconds, num_bytes=num_bytes, retained=retained, is_extrapolated=True
    )


def race(options: argparse.Namespace, measure: Measure) -> list[Result]:
    results = []
    for links, name in product(options.links, options.systems):
        system = SYSTEMS[name]
        if links in system.settings:
            settings = tune(name, links, options.steps, measure)
            num_kills = 0 if links == VERY_SLOW else options.kills
            entry = Entry(name, settings, options.steps, options.seed, links, num_kills)
            results.append(extrapolate(entry, measure) if links in system.extrapolated else measure(entry))
    return results


def table(results: list[Result], measure: Measure) -> str:
    lines = ["| Links | System | Seconds | Paused | Loss | Efficiency | GB |", "|---|---|--:|--:|--:|--:|--:|"]
    for result in results:
        entry = result.entry
        name, paused = entry.system, f"{result.paused_seconds / entry.machine_seconds(result.seconds):.0%}"
        if result.is_extrapolated:
            name, paused = f"{name} (extrapolated)", ""
        cells = [entry.links, name, f"{result.seconds:,.0f}", paused, f"{result.loss:.3f}"]
        lines.append(f"| {' | '.join(cells)} | {efficiency(result, measure):.2f} | {result.num_bytes / 1e9:.2f} |")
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
        if options.links:
            print(table(race(options, measure), measure))
            return
        for name in options.systems:
            for links in SYSTEMS[name].settings:
                print(f"{name}, {links}: {tune(name, links, options.steps, measure)}")


if __name__ == "__main__":
    main()
