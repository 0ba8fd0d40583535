"""Compare hf-diloco with data-parallel training on the same tokens, for pre-training and post-training workloads.

    python benchmarks/quality/quality.py --report          # print the tables of the recorded results
    python benchmarks/quality/quality.py --docs            # run what is missing or stale, then update docs/quality.md
    python benchmarks/quality/quality.py --only "^dpo M=8" --results new.jsonl

Small models are trained on one thread in virtual time, using the real protocol, merge and wire formats. They stand for
1 B parameters on accelerators, or for an adapter of such a model. Each result is stored at once, and every row gets one
seed before any gets a second, so the command can be interrupted and resumed. A run from other code or another base
model is stale, and is trained again. The defaults get the learning rate that is best for data-parallel training, or a
tenth of it. The exit code is 1 if a row misses its target or is stale. Needs gcc and dict-gcide.
"""

from __future__ import annotations

import argparse
import math
import re
import statistics
import sys
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
from post_training import METHODS, Dpo
from quality_results import Results, interval_cell, loss_cells, loss_change, markdown, update_page, with_seeds_of
from quality_runs import Result, Setup, use_one_thread
from quality_tasks import TASKS

RESULTS = Path(__file__).with_name("quality_results.jsonl")
MIN_PROGRESS = 0.9
MAX_MARGIN = 1.2  # the progress of DPO
MAX_FORGETTING = 1.25
_NUM_NOISY_SEEDS = 5  # for rows whose baseline varies between seeds by more than their target allows
_CURVE_DIVISORS = (1, 5, 10)  # of the best rate; these runs trace how data-parallel training forgets as it progresses


@dataclass(frozen=True)
class Row:
    """A run that is compared with data-parallel training."""

    label: str
    setup: Setup
    divisor: int = 1  # of the baseline's best learning rate
    max_change: float = math.inf  # in the loss of pre-training
    max_seeds: int = 3

    @property
    def baseline(self) -> Setup:
        return replace(self.setup, settings={}, declares_adapters=True, is_synchronous=False, data_parallel=True)

    @property
    def tuned(self) -> Setup:
        """The setup whose best learning rate is used. Only a published algorithm gets its own."""
        return self.setup if "preset" in self.setup.settings or self.setup.is_synchronous else self.baseline

    def rate(self, results: Results) -> float:
        """Return the learning rate of hf-diloco."""
        return results.best_rate(self.tuned) / (1 if self.tuned is self.setup else self.divisor)

    def runs(self, results: Results) -> tuple[list[Result], list[Result]]:
        """Return the runs of hf-diloco and of data-parallel training that have the same seeds."""
        ours = results.at(self.setup, self.rate(results))
        theirs = results.at(self.baseline, results.best_rate(self.baseline) / self.divisor)
        return with_seeds_of(ours, theirs), with_seeds_of(theirs, ours)


def _at_two_rates(num_learners: int, max_seeds: int = 3, **labels: str) -> list[Row]:
    setups = {label: Setup(task, num_learners) for task, label in labels.items()}
    return [Row(label, setup, divisor, max_seeds=max_seeds) for label, setup in setups.items() for divisor in (1, 10)]


def _algorithm(label: str, *, is_synchronous: bool = False, **settings: object) -> Row:
    # The baseline's best rate on the seed of the search is unstable on others, which would flatter every algorithm.
    return Row(label, Setup("adamw", settings=settings, is_synchronous=is_synchronous), divisor=2)


def _ablation(label: str, setup: Setup, divisor: int = 1) -> Row:
    return Row(label, setup, divisor, max_seeds=1)


TABLES = {
    "post_training": [
        *_at_two_rates(8, sft="SFT", lora="SFT, LoRA of rank 8", dpo="DPO", lora_dpo="DPO, LoRA of rank 8"),
        *_at_two_rates(8, max_seeds=_NUM_NOISY_SEEDS, grpo="GRPO", reward="Reward model"),
        *_at_two_rates(2, lora_2_dpo="DPO, LoRA of rank 2"),
        *_at_two_rates(2, bpe_sft="SFT with BPE"),
    ],
    "pretraining": [
        Row("3,000 steps", Setup("tied"), max_change=0.01),
        Row("3,000 steps, untied embeddings", Setup("untied"), max_change=0.01, max_seeds=1),
        Row("Many learners", Setup("bpe", 16), max_change=0.03, max_seeds=_NUM_NOISY_SEEDS),
        Row("Muon", Setup("bpe_muon", 8), max_change=0.03),
        Row("Eight times the batch", Setup("large_batch"), max_change=0.03, max_seeds=1),
        Row("16 experts", Setup("experts"), max_change=0.03, max_seeds=1),
        Row("Two sites with English, two with code", Setup("sites"), max_change=0.03, max_seeds=1),
        Row("Three learners join halfway", Setup("bpe", num_late=3), max_change=0.03, max_seeds=1),
        Row("One small layer, 400 steps", Setup("size_10k"), max_change=0.01),
        Row("Two small layers, 1,050 steps", Setup("size_27k"), max_change=0.01),
        Row("Two wider layers, 4,170 steps", Setup("size_107k"), max_change=0.01, max_seeds=1),
    ],
    "algorithms": [
        _algorithm("Standard DiLoCo", is_synchronous=True, outer_lr=0.7, outer_momentum=0.9),
        _algorithm("The same, momentum 0.6", is_synchronous=True, outer_lr=0.7, outer_momentum=0.6),
        _algorithm("`--preset paper`", preset="paper"),
        _algorithm("The same, momentum 0.6", preset="paper", outer_lr=0.7, outer_momentum=0.6),
        _algorithm("Defaults, bf16", wire_format="bf16"),
        _algorithm("Defaults (int4)"),
        _algorithm("Defaults, int2", wire_format="int2"),
    ],
}
_NO_MOMENTUM = {"outer_momentum": 0, "merge": "rms", "outer_boost": 1, "weight_decay_exponent": 0.5}
ABLATION = [
    _ablation("No boost: DPO at the low rate", Setup("dpo", 8, {"outer_boost": 0}), 10),
    _ablation("Undeclared adapter: DPO with LoRA at the low rate", Setup("lora_dpo", 8, declares_adapters=False), 10),
    _ablation("No momentum: 3,000 steps", Setup("tied", settings=_NO_MOMENTUM)),
    _ablation("Unchanged weight decay: 3,000 steps", Setup("tied", settings={"weight_decay_exponent": 0})),
    _ablation("`--merge rda`, without boost: 3,000 steps", Setup("tied", settings={"merge": "rda", "outer_boost": 0})),
    _ablation("No frequent early merges: Muon", Setup("bpe_muon", 8, {"sync_every": 24})),
]


def _mean(runs: list[Result], name: str) -> float:
    return statistics.mean(getattr(run, name) for run in runs)


def relative_progress(runs: list[Result], baseline: list[Result]) -> float:
    ours, theirs = (_mean(one, "score") - _mean(one, "initial_score") for one in (runs, baseline))
    return ours / theirs


def relative_forgetting(runs: list[Result], baselines: list[list[Result]]) -> float:
    """Compare the forgetting with that of data-parallel training at the same progress.

    That is interpolated between its learning rates, and taken as proportional to the progress outside their range.
    """
    curve = sorted((relative_progress(one, runs), _mean(one, "forgetting")) for one in baselines if one)
    progress, forgetting = zip((0.0, 0.0), *curve, strict=True)
    return _mean(runs, "forgetting") / float(np.interp(1, progress, forgetting, right=forgetting[-1] / progress[-1]))


def compare(results: Results, row: Row) -> tuple[dict[str, str], bool]:
    """Return the cells of a row, and whether it meets its targets."""
    ours, theirs = row.runs(results)
    rate = f"{ours[0].lr:g}" + ("\\*" if results.untried_rates(row.tuned) else "")
    cells = {"Run": row.label, "Learners": str(row.setup.num_learners), "Rate": rate}
    method = TASKS[row.setup.task].post_training
    if method is None:
        return cells | loss_cells(ours, theirs), loss_change(ours, theirs) <= row.max_change
    best = results.best_rate(row.baseline)
    baselines = [with_seeds_of(results.at(row.baseline, best / divisor), ours) for divisor in _CURVE_DIVISORS]
    progress, forgetting = relative_progress(ours, theirs), relative_forgetting(ours, baselines)
    cells |= {
        "Run": f"{row.label}: {METHODS[method].measure} from {_mean(ours, 'initial_score'):.2f}",
        "Baseline": f"{_mean(theirs, 'score'):.3f}",
        "hf-diloco": f"{_mean(ours, 'score'):.3f}",
        "Progress": f"{progress:.2f}",
        "Forgetting": f"{_mean(ours, 'forgetting'):.2f} ({forgetting:.2f})",
        "Interval": interval_cell(ours),
        "Seeds": str(len(ours)),
    }
    max_progress = MAX_MARGIN if issubclass(METHODS[method], Dpo) else math.inf
    return cells, MIN_PROGRESS <= progress <= max_progress and forgetting <= MAX_FORGETTING


def _measured(results: Results, rows: list[Row]) -> list[Row]:
    return [row for row in rows if all(row.runs(results))]


def tables(results: Results) -> dict[str, str]:
    """Return each table as Markdown, omitting rows without results."""
    measured = {name: _measured(results, rows) for name, rows in TABLES.items()}
    return {name: markdown([compare(results, row)[0] for row in rows]) for name, rows in measured.items() if rows}


def _outcome(row: Row, ours: list[Result], theirs: list[Result]) -> str:
    if TASKS[row.setup.task].post_training:
        return f"progress {relative_progress(ours, theirs):.2f}"
    return f"loss {100 * loss_change(ours, theirs):+.1f} %"


def ablation_table(results: Results) -> str:
    """Return the results without each part of the default rule as Markdown, beside the default's on the same seed."""
    lines = []
    for row in _measured(results, ABLATION):
        without, theirs = row.runs(results)
        default = replace(row, setup=replace(row.baseline, data_parallel=False))
        complete = with_seeds_of(default.runs(results)[0], without)
        if complete:
            outcomes = {"Default": _outcome(row, complete, theirs), "Changed": _outcome(row, without, theirs)}
            lines.append({"Change and workload": row.label, **outcomes, "Interval": interval_cell(without)})
    return markdown(lines)


def select(pattern: str) -> list[Row]:
    rows = [row for table in (*TABLES.values(), ABLATION) for row in table if re.search(pattern, row.setup.name)]
    if not rows:
        raise SystemExit(f"No setup matches --only {pattern!r}. Names look like {Setup('dpo', 8).name!r}.")
    return rows


def run_missing(results: Results, rows: list[Row], seeds: list[int], *, searches: bool = True) -> None:
    """Run one seed after another, so that the results are comparable even if the command is interrupted."""
    for seed in seeds:
        for row in rows:
            if seed not in seeds[: row.max_seeds]:
                continue
            if searches:
                results.search(row.baseline)
                results.search(row.tuned)
            for divisor in _CURVE_DIVISORS if TASKS[row.setup.task].post_training else [row.divisor]:
                results.measure(row.baseline, results.best_rate(row.baseline) / divisor, seed)
            results.measure(row.setup, row.rate(results), seed)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="", metavar="REGEX", help="run only the setups whose name matches")
    parser.add_argument("--seeds", nargs="+", type=int, default=[41, 42, 43, 44, 45])
    parser.add_argument("--results", type=Path, default=RESULTS)
    parser.add_argument("--no-search", action="store_true", help="use the best learning rates that are recorded")
    parser.add_argument("--docs", action="store_true", help="update the tables of docs/quality.md")
    parser.add_argument("--report", action="store_true", help="do not train")
    options = parser.parse_args()
    results, rows = Results(options.results), select(options.only)
    if not options.report:
        use_one_thread()
        run_missing(results, rows, options.seeds, searches=not options.no_search)
    rendered, ablation = tables(results), ablation_table(results)
    print(*rendered.values(), ablation, sep="\n\n")
    if options.docs:
        update_page(rendered)
    missed = [row for row in _measured(results, rows) if row not in ABLATION and not compare(results, row)[1]]
    for row in missed:
        print(f"Missed its target: {row.setup.name} at {1 / row.divisor:g} times the best rate")
    stale = [row for row in rows if results.is_stale(row.setup) or results.is_stale(row.baseline)]
    if stale:
        print(f"{len(stale)} rows are from other code. To measure them again, leave out --report.")
    return int(bool(missed or stale))


if __name__ == "__main__":
    sys.exit(main())
