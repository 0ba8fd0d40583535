"""Judges the merge rule on a grid of recipes and fleets, in the real protocol and in virtual time.

    python benchmarks/quality/grid.py                        # trains what is missing, and prints the report
    python benchmarks/quality/grid.py --cells "*-16" head --seeds fresh
    python benchmarks/quality/grid.py --report --compare 0.14.0/5

Each cell compares a fleet with one machine, or with data-parallel training. The models stand for 1 B parameters, and
every merge gets the share of a matrix that it would get at that size. A result is stored as soon as its run ends, under
the release and its arithmetic's version, so an interrupted command resumes. Choose a rule on the tuning seeds, and
confirm it on the fresh ones. The exit code is 1 if a cell misses its target. Needs gcc and dict-gcide.

The default group of cells is "rule". runner/cells.py defines all groups, and README.md gives their costs.
"""

import argparse
import atexit
import gc
import sys
from collections.abc import Sequence
from fnmatch import filter as matching
from pathlib import Path

from quality_runs import CELLS, GROUPS, RESULTS, Results, current_rule, excess, measure, newest, report, use_one_thread
from runner.published import FRESH_SEEDS, update_manual

SEEDS = {"tuning": (42, 43, 44), "fresh": FRESH_SEEDS}


def select(patterns: Sequence[str]) -> list[str]:
    """Return the cells with these names, groups or shell patterns."""
    cells = []
    for pattern in patterns:
        found = GROUPS.get(pattern) or matching(CELLS, pattern)
        if not found:
            listing = "\n".join(f"{name}: {' '.join(group)}" for name, group in GROUPS.items())
            raise SystemExit(f"No cell matches {pattern!r}. The groups and their cells are:\n{listing}")
        cells += found
    return list(dict.fromkeys(cells))


def run_missing(cells: Sequence[str], seeds: Sequence[int], results: Results, rule: str) -> None:
    """Train and store what a rule lacks. All cells get one seed before any gets a second."""
    for seed in seeds:
        for cell in cells:
            if not newest(results, cell, rule, [seed]):
                record = measure(cell, seed, results, rule)
                results.add(record)
                print(f"{cell}, seed {seed}: the loss changes by {record.change:+.2%}", file=sys.stderr, flush=True)


def _seeds(word: str) -> Sequence[int]:
    return SEEDS.get(word) or [int(word)]


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cells", nargs="+", default=["rule"], help=f"names, patterns or groups: {', '.join(GROUPS)}")
    parser.add_argument("--seeds", nargs="+", type=_seeds, help=f"numbers, or a name from {SEEDS}; default: 42")
    parser.add_argument("--results", nargs="+", type=Path, default=[RESULTS], help="new results go to the first file")
    parser.add_argument("--rule", default=current_rule(), help="the name of the results; default: %(default)s")
    parser.add_argument("--compare", nargs="+", default=[], metavar="RULE", help="also show these stored rules")
    parser.add_argument("--report", action="store_true", help="do not train")
    parser.add_argument("--docs", action="store_true", help="only update the tables of the pages")
    options = parser.parse_args(arguments)
    if options.docs:
        update_manual()
        return 0
    cells, results = select(options.cells), Results(*options.results)
    seeds = list(dict.fromkeys(seed for group in options.seeds or [SEEDS["tuning"][:1]] for seed in group))
    if not options.report:
        use_one_thread()
        gc.freeze()
        atexit.register(gc.unfreeze)  # Triton reports objects that are not collected at the exit as leaks
        run_missing(cells, seeds, results, options.rule)
    records = list(results)
    table = report(records, cells, [options.rule, *options.compare], seeds)
    if not table:
        stored = ", ".join(sorted({record.rule for record in records if record.baseline})) or "none"
        raise SystemExit(f"{options.rule} has no results for these cells and seeds. The stored rules are: {stored}")
    print(table)
    return int(any(excess(cell, newest(records, cell, options.rule, seeds)) > 0 for cell in cells))


if __name__ == "__main__":
    sys.exit(main())
