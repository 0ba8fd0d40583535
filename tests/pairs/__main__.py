"""Run random jobs with and without one learner. `python tests/pairs 7` repeats seed 7, and `0:500` runs 500 seeds."""

import argparse
import gc
import os
import sys
import time
import traceback
from collections import Counter
from collections.abc import Sequence
from pathlib import Path


def parse_seeds(text: str) -> Sequence[int]:
    from pairs import pins

    if text == "pinned":
        return pins.SEEDS
    first, _, stop = text.partition(":")
    return range(int(first), int(stop or int(first) + 1))


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python tests/pairs", description=__doc__)
    parser.add_argument(
        "seeds",
        nargs="+",
        type=parse_seeds,
        metavar="SEED|FIRST:STOP",
        help="a seed, a range without its end, or `pinned`",
    )
    parser.add_argument("-v", "--logs", action="store_true", help="print the merges and warnings of both runs")
    parser.add_argument("-q", "--quiet", action="store_true", help="print only one line for each problem")
    parser.add_argument("--scale", type=float, default=1.0, help="multiply the length of the jobs (200 to 600 steps)")
    parser.add_argument("--any-links", action="store_true", help="draw the links as for the seeds of test_pairs.py")
    parser.add_argument("--update", action="store_true", help="store the results of pinned seeds as their new pins")
    args = parser.parse_args()
    if args.update and args.scale != 1:
        parser.error("the pins are for jobs of the usual length, so --update cannot be combined with --scale")
    return args


def run_seed(seed: int, args: argparse.Namespace) -> dict[str, str | None]:
    """Run one pair, print what the options ask for, and return its problems with the exceptions that cover them."""
    from pairs import pins
    from pairs.checks import broken_promises, problems_of, run_pair
    from pairs.exceptions import exception_for
    from pairs.jobs import draw_pair, draw_pair_on_any_links

    is_pinned = seed in pins.SEEDS and args.scale == 1
    draw = draw_pair_on_any_links if is_pinned or args.any_links else draw_pair
    began_at = time.process_time()
    try:
        pair = run_pair(*draw(seed, args.scale))
    except Exception as error:
        traceback.print_exc()
        return {f"error: {error!r}": None}
    problems = problems_of(pair) if is_pinned else broken_promises(pair)
    if is_pinned:
        stored, found = pins.load(), pins.Pin.of(pair)
        if args.update:
            pins.store(stored | {seed: found})
        else:
            problems += pins.drifts(stored[seed], found)
    if args.logs:
        print("Without the extra learner:", *pair.without.log, "With it:", *pair.with_extra.log, sep="\n")
    if args.logs or (problems and not args.quiet):
        print(f"seed {seed}: {pair}")
    if not problems and not args.quiet:
        ratio = pair.with_extra.seconds / pair.without.seconds
        print(f"seed {seed} passed: {ratio:.2f} of the time, {time.process_time() - began_at:.1f} CPU s", flush=True)
    return {problem: exception_for(pair, problem) for problem in problems}


def main() -> int:
    from pairs.exceptions import are_too_many

    args = parse_arguments()
    seeds = [seed for span in args.seeds for seed in span]
    kinds: Counter[str] = Counter()
    num_failed = num_excused = 0
    for seed in seeds:
        problems = run_seed(seed, args)
        for problem, exception in problems.items():
            verdict = f"is an exception ({exception})," if exception else "FAILED"
            print(f"seed {seed} {verdict} {problem}", flush=True)
            kinds[exception or problem.partition(":")[0]] += 1
        num_failed += None in problems.values()
        num_excused += any(problems.values())
        if seed == seeds[0]:
            # Later collections need not visit the objects of the imported libraries.
            gc.freeze()
    for kind, count in kinds.most_common():
        print(f"{count:4} {kind}")
    has_too_many = are_too_many(num_excused, len(seeds))
    print(f"{num_excused} of {len(seeds)} pairs needed an exception{': TOO MANY' if has_too_many else ''}")
    print(f"{num_failed} of {len(seeds)} pairs failed, in {time.process_time():.1f} CPU s")
    return int(num_failed > 0 or has_too_many)


if __name__ == "__main__":
    os.environ["OMP_NUM_THREADS"] = "1"
    sys.path[0] = str(Path(__file__).absolute().parent.parent)
    sys.exit(main())
