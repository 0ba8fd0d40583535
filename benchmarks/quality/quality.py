"""Compare the held-out loss of hf-diloco and data-parallel training on the same tokens.

    python benchmarks/quality/quality.py --report                  # print the tables of the recorded results
    python benchmarks/quality/quality.py --seeds 0 1 2 --docs      # run what is missing, then update docs/quality.md
    python benchmarks/quality/quality.py --only "^lora" --lr 4e-3 --results new.jsonl    # measure some cells again

Transformers models are trained on one thread with a simulated clock, using the real protocol, merge and wire formats.
Each result is appended to a file, so that an interrupted command can be resumed. Without --lr, the learning rate of
a baseline or an ablation is halved and doubled on seed 0 until both neighbors of the best rate are worse. The defaults
get the rate of data-parallel training. The Llama runs need gcc, and --docs needs matplotlib.
"""

from __future__ import annotations

import argparse
import gc
import json
import math
import re
import statistics
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import torch
from quality_runs import Result, Setup, train
from quality_tasks import TASKS, Muon

PAGE = Path(__file__).parents[2] / "docs" / "quality.md"
RDA = {"merge": "rda"}
SMALL = Setup("llama-0.1m")
PROSE = Setup("prose")
CLASSIFIER = Setup("classifier", 2)
MUON = replace(SMALL, muon=Muon())
MUON_ADVICE = {"merge": "average", "outer_boost": 0}

# Each row is compared with data-parallel training, at the rate that is best for data-parallel training.
COMPARISONS = {
    "Llama 0.9 M, 2 learners": Setup("llama-1m", 2),
    "Llama 0.9 M, 4 learners": Setup("llama-1m", 4),
    "Llama 0.9 M, 8 learners": Setup("llama-1m", 8),
    "Llama 5.4 M, 4 learners": Setup("llama-5m", 4),
    "Llama 0.1 M, 4 learners": SMALL,
    "Llama 0.1 M, 4 learners, larger batches": Setup("large-batch"),
    "Llama 0.1 M, fine-tuning, 4 learners": PROSE,
    "distilgpt2, full, 2 learners": Setup("fine-tuning", 2),
    "distilgpt2, LoRA, 2 learners": Setup("lora", 2),
    "MiniLM classifier, 2 learners": CLASSIFIER,
    "Llama 0.1 M classifier, 4 learners": Setup("llama-classifier"),
    "Llama 0.1 M, 4 learners, all with Muon": MUON,
    "The same with `--merge average --outer-boost 0`": replace(MUON, settings=MUON_ADVICE),
}
# Each row is compared with data-parallel training that has the same inner optimizer.
MUON_LR = 0.016
MUON_ATTEMPTS = {
    "`--outer-boost 0`": replace(MUON, settings={"outer_boost": 0}),
    "The same with momentum 0.975": replace(MUON, settings={"outer_boost": 0}, muon=Muon(0.975)),
    "The same with momentum 0.987": replace(MUON, settings={"outer_boost": 0}, muon=Muon(0.987)),
    "The same without Nesterov": replace(MUON, settings={"outer_boost": 0}, muon=Muon(nesterov=False)),
    "`--merge average --outer-boost 0 --sync-every 6`": replace(MUON, settings=MUON_ADVICE | {"sync_every": 6}),
    "`--merge average --outer-momentum 0 --sync-every 1`": replace(
        MUON, settings={"merge": "average", "outer_momentum": 0.0, "sync_every": 1}
    ),
}
CLASSIFIER_ATTEMPTS = [
    (replace(CLASSIFIER, settings={"merge": "rda", "outer_momentum": 0.0, "outer_boost": 1}), 4e-4),
    (replace(CLASSIFIER, settings=RDA), 1e-4),
    (CLASSIFIER, 1e-4),
    (replace(CLASSIFIER, data_parallel=True), 1e-4),
]
# Each row is run at its learning rate with each value of --outer-boost.
BOOSTS = {"0": {"outer_boost": 0}, "1 (default)": {}, "2": {"outer_boost": 2}}
STEP_LENGTHS = {
    "Pre-training, 2 learners": (replace(SMALL, num_learners=2), 2e-3),
    "Pre-training, 4 learners": (SMALL, 2e-3),
    "The same at twice the rate": (SMALL, 4e-3),
    "Fine-tuning, 4 learners": (PROSE, 4e-3),
}


def with_four_fragments(setup: Setup, **settings: Any) -> Setup:
    """Return a setup with the layout that the searches for the outer step and for Muon share."""
    return replace(setup, settings={"num_fragments": 4} | setup.settings | settings)


def baseline_of(setup: Setup) -> Setup:
    return replace(setup, settings={}, data_parallel=True)


def ablation(setup: Setup, **settings: Any) -> Setup:
    """Return a setup with the settings that the ablations share. A preset keeps its own outer step."""
    shared = {"num_fragments": 24} | ({} if "preset" in setup.settings else {"outer_boost": 0})
    return replace(setup, settings=shared | setup.settings | settings)


PRESET_LR = 5e-4  # the best rate of data-parallel training
PRESETS = [Setup("llama-1m", 4), Setup("llama-1m", 4, {"preset": "low-bandwidth"})]
TRAFFIC = [
    Setup("llama-1m", 4, settings)
    for settings in (
        {},
        RDA,
        {"sync_every": 24},
        {"preset": "paper"},
        {"preset": "low-bandwidth"},
        {"preset": "low-bandwidth", "sync_every": 72, "wire_format": "int4"},
        {"preset": "low-bandwidth", "outer_boost": 0},
        {"preset": "low-bandwidth", "sync_every": 56},
    )
]


class Results:
    """Stores the results of training runs in a JSON Lines file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._all = [Result(**json.loads(line)) for line in path.read_text().splitlines()] if path.exists() else []

    def measure(self, setup: Setup, lr: float, seed: int) -> None:
        """Train and record a run, unless it is recorded already."""
        if any((run.setup, run.lr, run.seed) == (setup.name, lr, seed) for run in self._all):
            return
        self._all.append(train(setup, lr, seed))
        print(self._all[-1], flush=True)
        with self._path.open("a") as file:
            print(json.dumps(asdict(self._all[-1])), file=file)
        gc.collect()

    def at(self, setup: Setup, lr: float) -> list[Result]:
        """Return the runs of all seeds at a learning rate."""
        return sorted((run for run in self._all if (run.setup, run.lr) == (setup.name, lr)), key=lambda run: run.seed)

    def best(self, setup: Setup) -> list[Result]:
        """Return the runs of all seeds at the learning rate that is best on seed 0."""
        runs = [run for run in self._all if (run.setup, run.seed) == (setup.name, 0) and math.isfinite(run.loss)]
        return self.at(setup, min(runs, key=lambda run: run.loss).lr) if runs else []

    def untried_rates(self, setup: Setup) -> list[float]:
        """Return the learning rates that still need to be tried to confirm that the best one is a local optimum."""
        best = self.best(setup)
        wanted = [best[0].lr * 2, best[0].lr / 2] if best else [TASKS[setup.task].first_lr]
        tried = {run.lr for run in self._all if (run.setup, run.seed) == (setup.name, 0)}
        return [lr for lr in wanted if lr not in tried]


def loss_cell(runs: list[Result], note: str = "") -> str:
    """Format the mean loss, its standard error, ``note`` and the number of seeds."""
    if not runs:
        return "-"
    losses = [run.loss for run in runs]
    text, notes = f"{statistics.mean(losses):.3f}", [note] if note else []
    if len(runs) > 1:
        text += f" ± {statistics.stdev(losses) / math.sqrt(len(runs)):.3f}"
        notes.append(f"{len(runs)} seeds")
    if TASKS[runs[0].setup.split()[0]].classifies:
        text += f", accuracy {100 * statistics.mean(run.accuracy for run in runs):.1f} %"
    return f"{text} ({', '.join(notes)})" if notes else text


def best_rate(results: Results, setup: Setup) -> str:
    """Format the best learning rate, which is marked with `*` until both of its neighbors were tried."""
    return f"{results.best(setup)[0].lr:g}" + ("\\*" if results.untried_rates(setup) else "")


def with_seeds_of(runs: list[Result], others: list[Result]) -> list[Result]:
    """Return the runs whose seed also occurs in ``others``."""
    return [run for run in runs if run.seed in {other.seed for other in others}]


def change_cell(runs: list[Result], baseline: list[Result]) -> str:
    """Format the change in loss relative to the baseline, averaged over the seeds that both were run with."""
    ours, theirs = ({run.seed: run.loss for run in one} for one in (runs, baseline))
    seeds = sorted(ours.keys() & theirs.keys())
    if not seeds or runs == baseline:
        return ""
    return f"{100 * statistics.mean(ours[seed] / theirs[seed] - 1 for seed in seeds):+.1f} %"


def flags(setup: Setup) -> str:
    return " ".join(f"--{name.replace('_', '-')} {value}" for name, value in setup.settings.items())


def megabytes(run: Result) -> float:
    return (run.payload_bytes + run.message_bytes) / 1e6


def traffic_row(setup: Setup, runs: list[Result], baseline: list[Result], note: str = "") -> dict[str, str]:
    return {
        "Settings": f"`{flags(setup)}`" if setup.settings else "None",
        "Loss": loss_cell(runs, note),
        "Change": change_cell(runs, baseline),
        "Traffic": f"{megabytes(runs[0]):,.1f} MB",
    }


def markdown(rows: list[dict[str, str]]) -> str:
    if not rows:
        return ""
    lines = [list(rows[0]), ["---"] + ["--:"] * (len(rows[0]) - 1), *(row.values() for row in rows)]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def tables(results: Results) -> dict[str, str]:
    """Return each table as Markdown, omitting rows without results."""
    rows: dict[str, list[dict[str, str]]] = {name: [] for name in ("tasks", "muon", "boost", "traffic")}
    for label, setup in COMPARISONS.items():
        baseline = baseline_of(setup)
        if (theirs := results.best(baseline)) and (ours := results.at(setup, theirs[0].lr)):
            ours, theirs = with_seeds_of(ours, theirs), with_seeds_of(theirs, ours)
            cells = {"hf-diloco": loss_cell(ours), "Data-parallel": loss_cell(theirs, best_rate(results, baseline))}
            rows["tasks"].append({"Run": label, "Change": change_cell(ours, theirs)} | cells)
    for label, setup in MUON_ATTEMPTS.items():
        ours, theirs = (results.at(one, MUON_LR)[:1] for one in (with_four_fragments(setup), baseline_of(setup)))
        if ours:
            rows["muon"].append({"Run": label, "Change": change_cell(ours, theirs), "Data-parallel": loss_cell(theirs)})
    for label, (setup, lr) in STEP_LENGTHS.items():
        runs = {name: results.at(with_four_fragments(setup, **one), lr)[:1] for name, one in BOOSTS.items()}
        if any(runs.values()):
            rows["boost"].append({"Run": f"{label} ({lr:g})"} | {name: loss_cell(one) for name, one in runs.items()})
    rows["preset"] = [
        traffic_row(setup, runs, results.at(PRESETS[0], PRESET_LR))
        for setup in PRESETS
        if (runs := results.at(setup, PRESET_LR))
    ]
    rows["traffic"] = [
        traffic_row(setup, runs[:1], results.best(ablation(TRAFFIC[0]))[:1], best_rate(results, ablation(setup)))
        for setup in TRAFFIC
        if (runs := results.best(ablation(setup)))
    ]
    return {table: markdown(of_table) for table, of_table in rows.items()}


def update_page(rendered: dict[str, str]) -> None:
    """Replace the given tables in docs/quality.md."""
    marked = re.compile(rf"<!-- table: ({'|'.join(rendered)}) -->\n(\|.*\n)*")
    page = marked.sub(lambda at: f"<!-- table: {at[1]} -->\n{rendered[at[1]]}\n", PAGE.read_text("utf-8"))
    PAGE.write_text(page, "utf-8")


def plot(results: Results, path: Path) -> None:
    """Plot held-out loss against traffic. The paper's untuned preset is omitted because it would distort the scale."""
    import matplotlib.pyplot as plt

    plt.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "quality"})
    figure, axis = plt.subplots(figsize=(8, 4.6), layout="constrained")
    for setup, marker in zip(TRAFFIC, "os^xD+v<", strict=True):
        if (runs := results.best(ablation(setup))) and setup.settings.get("preset") != "paper":
            axis.plot(megabytes(runs[0]), runs[0].loss, marker, fillstyle="none", label=flags(setup) or "no other flag")
    if runs := results.best(baseline_of(TRAFFIC[0])):
        axis.axhline(runs[0].loss, color="gray", ls="--", label="data-parallel AdamW")
    axis.set(xscale="log", xlabel="Total traffic (MB)", ylabel="Held-out loss", title="Llama 0.9 M, 4 learners, seed 0")
    figure.legend(loc="outside lower center", ncols=2, frameon=False)
    figure.savefig(path, metadata={"Date": None})


def run_missing(results: Results, pattern: str, rates: list[float] | None, seeds: list[int]) -> None:
    """Run the missing experiments that match ``pattern``.

    Setups are run in round-robin order, so that their results are comparable even if the command is interrupted.
    """
    tuned = [baseline_of(setup) for setup in COMPARISONS.values()]
    tuned += [*map(ablation, TRAFFIC), ablation(replace(PROSE, settings={"preset": "low-bandwidth"}))]
    fixed = [(with_four_fragments(setup, **one), lr) for setup, lr in STEP_LENGTHS.values() for one in BOOSTS.values()]
    fixed += [(make(setup), MUON_LR) for setup in MUON_ATTEMPTS.values() for make in (with_four_fragments, baseline_of)]
    fixed += CLASSIFIER_ATTEMPTS
    fixed += [(setup, PRESET_LR) for setup in PRESETS]
    tuned = [setup for setup in tuned if re.search(pattern, setup.name)]
    fixed = [(setup, lr) for setup, lr in fixed if re.search(pattern, setup.name)]
    compared = [setup for setup in COMPARISONS.values() if re.search(pattern, setup.name)]
    if not (tuned or fixed or compared):
        raise SystemExit(f"No setup matches --only {pattern!r}. Names look like {SMALL.name!r}.")
    while not rates and any(map(results.untried_rates, tuned)):
        for setup in tuned:
            for lr in results.untried_rates(setup)[:1]:
                results.measure(setup, lr, 0)
    fixed += [(setup, run.lr) for setup in tuned for run in results.best(setup)[:1]]
    fixed += [(setup, run.lr) for setup in compared for run in results.best(baseline_of(setup))[:1]]
    if rates:
        fixed = [(setup, lr) for setup in [*tuned, *compared, *(setup for setup, _ in fixed)] for lr in rates]
    for seed in seeds:
        for setup, lr in fixed:
            results.measure(setup, lr, seed)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="", metavar="REGEX", help="run only the setups whose name matches")
    parser.add_argument("--lr", nargs="+", type=float, help="use these learning rates instead of searching")
    parser.add_argument("--seeds", nargs="+", type=int, default=[0])
    parser.add_argument("--results", type=Path, default=Path(__file__).with_name("quality_results.jsonl"))
    parser.add_argument("--report", action="store_true", help="do not train")
    parser.add_argument("--docs", action="store_true", help="update the tables and the plot of docs/quality.md")
    options = parser.parse_args()
    results = Results(options.results)
    if not options.report:
        torch.set_num_threads(1)
        torch.set_flush_denormal(True)
        run_missing(results, options.only, options.lr, options.seeds)
    rendered = tables(results)
    print(*rendered.values(), sep="\n\n")
    if options.docs:
        update_page(rendered)
        plot(results, PAGE.with_suffix(".svg"))


if __name__ == "__main__":
    main()
