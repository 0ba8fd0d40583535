"""Simulate whole runs with random faults.

`python tests/fault_simulation 7` repeats seed 7, and `0:200` runs 200 seeds.
"""

import argparse
import gc
import multiprocessing
import os
import resource
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from multiprocessing.connection import Connection
from pathlib import Path

_ENVIRONMENT = {
    "PYTHONHASHSEED": "0",  # the order of a set of strings must not differ between runs
    "OMP_NUM_THREADS": "1",
    "HF_DILOCO_TOKEN": "ab" * 32,
    "HF_DILOCO_TRANSPORT": "direct",
}
_SEEDS_PER_PROCESS = 100  # killed processes leave their memory and open files behind


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python tests/fault_simulation", description=__doc__)
    parser.add_argument(
        "seeds",
        nargs="+",
        metavar="SEED|FIRST:STOP",
        help="a seed, a range without its end, either after `result/`, an ending such as stop/slow, or `endings`",
    )
    parser.add_argument("-v", "--logs", action="store_true", help="print each schedule with the logs of all processes")
    parser.add_argument("-q", "--quiet", action="store_true", help="print only one line for each problem")
    parser.add_argument("--count", action="store_true", help="fail if a check applies to too few of the seeds")
    parser.add_argument("--until", metavar="TEXT", help="stop at the first problem that contains this text")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep the files of each seed in DIR/SEED")
    return parser.parse_args()


def run_seed(seed: int | str, args: argparse.Namespace) -> tuple[list[str], set[str]]:
    from fault_simulation.simulate import simulate

    began_at = time.process_time()
    for has_more_marks in (False, True):
        with tempfile.TemporaryDirectory() as temporary:
            outcome = simulate(seed, Path(temporary), has_more_marks=has_more_marks)
            if outcome.lacks_marks and not has_more_marks:
                continue
            if args.keep:
                shutil.copytree(temporary, args.keep / str(seed))
            break
    faults = ", ".join(outcome.faults) or "no fault"
    if args.logs or (outcome.problems and not args.quiet):
        print(outcome.schedule(with_logs=args.logs))
    for problem in outcome.problems:
        print(f"seed {seed} FAILED ({faults}) {problem.splitlines()[0] if args.quiet else problem}")
    for limit in outcome.limits:
        print(f"seed {seed} meets a documented limit: {limit}")
    if outcome.problems and not args.quiet:
        print(f"To repeat it: python tests/fault_simulation {seed} --logs\n")
    elif not args.quiet:
        print(f"seed {seed} passed: schedule {outcome.digest}, {time.process_time() - began_at:.2f} s ({faults})")
    sys.stdout.flush()
    return outcome.problems, outcome.applied


def run_in_child(seeds: list[int | str], args: argparse.Namespace, results: Connection) -> None:
    for seed in seeds:
        results.send(run_seed(seed, args))


def problems_of(seeds: list[int | str], args: argparse.Namespace) -> Iterator[tuple[list[str], set[str]]]:
    """Yield the problems of each seed, and the checks that applied to it."""
    context = multiprocessing.get_context("fork")
    for first in range(0, len(seeds), _SEEDS_PER_PROCESS):
        batch = seeds[first : first + _SEEDS_PER_PROCESS]
        reader, writer = context.Pipe(duplex=False)
        child = context.Process(target=run_in_child, args=(batch, args, writer))
        child.start()
        writer.close()
        try:
            yield from (reader.recv() for _ in batch)
        finally:
            child.kill()
            child.join()


def parse_seeds(text: str) -> list[int | str]:
    from fault_simulation.endings import CASES
    from fault_simulation.result_seeds import PREFIX

    if text.startswith(PREFIX):
        return [f"{PREFIX}{seed}" for seed in parse_seeds(text.removeprefix(PREFIX))]
    if text == "endings" or text in CASES:
        return [case for case in CASES if text in (case, "endings")]
    return list(range(*map(int, text.split(":")))) if ":" in text else [int(text)]


def report_checks(num_applied: Counter[str], num_seeds: int) -> bool:
    """Print the share of the seeds to which each check has applied, and return whether all shares suffice."""
    from fault_simulation.checks.applicability import MIN_SHARE, Check

    shares = {check.value: num_applied[check.value] / num_seeds for check in Check}
    for name, share in shares.items():
        print(f"{share:5.0%}  {name}{'' if share >= MIN_SHARE else ': TOO RARE'}")
    return min(shares.values()) >= MIN_SHARE


def main() -> int:
    args = parse_arguments()
    args.keep = args.keep and args.keep.absolute()
    gc.disable()  # a finalizer must not run in another simulated process, or at a time that earlier seeds decide
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    from fault_simulation.simulate import seams

    seeds = [seed for text in args.seeds for seed in parse_seeds(text)]
    seams.install()
    num_applied: Counter[str] = Counter()
    num_run = num_failed = 0
    with tempfile.TemporaryDirectory(prefix="simulation-", dir="/dev/shm") as tempfile.tempdir:
        for problems, applied in problems_of(seeds, args):
            num_applied.update(applied)
            num_run += 1
            num_failed += bool(problems)
            if args.until and any(args.until in problem for problem in problems):
                break
    has_rare_check = args.count and not report_checks(num_applied, num_run)
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    print(f"{num_failed} of {num_run} seeds failed, in {usage.ru_utime + usage.ru_stime:.1f} CPU s", flush=True)
    return int(num_failed > 0 or has_rare_check)


if __name__ == "__main__":
    if not _ENVIRONMENT.items() <= os.environ.items():
        os.execve(sys.executable, [sys.executable, *sys.argv], os.environ | _ENVIRONMENT)
    sys.path[0] = str(Path(__file__).absolute().parent.parent)
    os._exit(main())
