"""Compare seeded jobs with one machine. `python tests/recipes 7` repeats seed 7, and `0:200` runs 200 seeds."""

import argparse
import gc
import multiprocessing
import os
import resource
import sys
from functools import partial
from pathlib import Path

_ENVIRONMENT = {
    "PYTHONHASHSEED": "0",
    "OMP_NUM_THREADS": "1",
    "USE_HUB_KERNELS": "0",
    "HF_HUB_OFFLINE": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "HF_DILOCO_TOKEN": "ab" * 32,
    "HF_DILOCO_TRANSPORT": "direct",
}
# Simulated processes leave their memory and their open files behind.
_SEEDS_PER_PROCESS = 50


def parse_seeds(text: str) -> range:
    first, _, stop = text.partition(":")
    return range(int(first), int(stop) if stop else int(first) + 1)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python tests/recipes", description=__doc__)
    parser.add_argument("seeds", nargs="+", type=parse_seeds, metavar="SEED|FIRST:STOP")
    parser.add_argument("--only", default="", metavar="TEXT", help="skip seeds whose description lacks this text")
    parser.add_argument(
        "--logs", type=os.path.abspath, metavar="DIR", help="write all steps and messages to DIR/SEED.log"
    )
    parser.add_argument("--restart-loss", action="store_true", help="measure what a kill costs a hand-set rate instead")
    parser.add_argument("--remedies", action="store_true", help="follow the remedy with each of these numbers instead")
    parser.add_argument("--loops", action="store_true", help="draw only loops that decay and save by their own count")
    parser.add_argument("--decays", action="store_true", help="check a loop's decay in each unit of length instead")
    parser.add_argument("--own-checkpoints", action="store_true", help="kill a loop that resumes by itself instead")
    parser.add_argument("--loop-speedup", action="store_true", help="time a loop on four learners instead")
    return parser.parse_args()


def run_seeds(seeds: list[int], args: argparse.Namespace) -> int:
    """Print the outcome of each seed, and return how many have failed."""
    from recipes.compare import compare
    from recipes.counts import draw_loop
    from recipes.decays import check_decay
    from recipes.loop_speedup import measure_speedup
    from recipes.own_checkpoints import check_own_checkpoint
    from recipes.remedies import follow_remedy
    from recipes.restart_loss import compare_losses

    other_ways = [
        (args.remedies, follow_remedy),
        (args.restart_loss, compare_losses),
        (args.loops, partial(compare, draw=draw_loop)),
        (args.decays, check_decay),
        (args.own_checkpoints, check_own_checkpoint),
        (args.loop_speedup, measure_speedup),
    ]
    run_seed = next((way for is_chosen, way in other_ways if is_chosen), compare)
    logs = args.logs and Path(args.logs)
    num_failed = 0
    for seed in seeds:
        outcome = run_seed(seed)
        verdict = "FAILED" if outcome.problems else "passed"
        report = "\n    ".join([f"seed {seed} {verdict}: {outcome.summary}", *outcome.problems])
        print(report, flush=True)
        if logs:
            logs.mkdir(parents=True, exist_ok=True)
            (logs / f"{seed}.log").write_text(f"{outcome.log}\n{report}\n")
        num_failed += bool(outcome.problems)
    return num_failed


def main() -> int:
    args = parse_arguments()
    # A finalizer must not run in another simulated process.
    gc.disable()
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    # Accelerate would import DeepSpeed, which no script uses, again in each process.
    sys.modules["deepspeed"] = None
    # TRL would spend seconds on importing these.
    sys.modules["wandb"] = sys.modules["bitsandbytes"] = None
    from recipes import compare, isolation

    isolation.install()
    seeds = [seed for some in args.seeds for seed in some if args.only in str(compare.draw_scenario(seed))]
    num_failed = 0
    for first in range(0, len(seeds), _SEEDS_PER_PROCESS):
        with multiprocessing.get_context("fork").Pool(1) as pool:
            batch = seeds[first : first + _SEEDS_PER_PROCESS]
            num_failed += pool.apply(run_seeds, (batch, args))
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    print(f"{num_failed} of {len(seeds)} seeds failed, in {usage.ru_utime + usage.ru_stime:.1f} CPU s", flush=True)
    return int(num_failed > 0)


if __name__ == "__main__":
    if not _ENVIRONMENT.items() <= os.environ.items():
        os.execve(sys.executable, [sys.executable, *sys.argv], os.environ | _ENVIRONMENT)
    sys.path[0] = str(Path(__file__).absolute().parent.parent)
    os._exit(main())
