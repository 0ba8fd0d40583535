"""Pre-trains a larger model on one machine and on two fleets of four in virtual time.

Transformers' Llama has 5.1 M parameters, a width of 256 and a context of 128. It trains once on 5.1 M BPE tokens of an
English dictionary, and stands for 1 B parameters in the times of transfers, copies and merges, and in the traffic. One
machine takes 12 s for a step of 8 batches. The rate and the warm-up are the best for one machine, on another seed and
a tenth of the steps, with a warm-up of at most half of the run. The fleets use --recipe-learners 1, and otherwise the
defaults.

    python benchmarks/quality/larger_model.py --docs         # trains what is missing, and updates docs/quality.md
    python benchmarks/quality/larger_model.py --again home   # replaces a stored run

A run takes about an hour of one core, and is stored when it ends. Several commands can train different runs at once.
The evaluated models are kept in build/quality/models, for copying.py. Needs gcc and dict-gcide.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import shutil
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from failures import Failures
from family_models import LARGER_LLAMA
from hill_climb import hill_climb
from quality_results import SEARCH_SEED, markdown, update_page
from quality_runs import use_one_thread
from quality_tasks import CACHE, Learner
from speedup_results import name_of
from speedup_runs import Job, Outcome, Recipe, finish_run, global_model, start_run, train_alone

import hf_diloco

RESULTS = Path(__file__).with_name("larger_model_results.jsonl")
MODELS = CACHE / "models"
SEED = 101
NUM_STEPS, STEP_SECONDS = 1650, 12
EVALUATE_EVERY_STEPS = NUM_STEPS // 10
FIRST_RECIPE = Recipe("bpe", 0.002, NUM_STEPS // 10, batch_size=24, family=LARGER_LLAMA, warmup_share=0.2)
# A short run gains from warming up for 132 of its 165 steps. The long run needs no such share to get as many steps.
MAX_WARMUP_SHARE = 0.5
FLEETS = {
    "spot": {"links": "regions", "failures": Failures(mean_up_seconds=1800, away_seconds=120)},
    "home": {"links": "home"},
}
LABELS = {"alone": "One machine", "spot": "Four spot machines, 200 Mbit/s", "home": "Four homes, 20/100 Mbit/s"}


class Record(NamedTuple):
    """A stored run. Its ``curve`` holds pairs of the seconds and the held-out loss, before those of the outcome."""

    run: str
    seed: int
    release: str
    outcome: Outcome
    curve: list[tuple[float, float]]

    def seconds_until(self, loss: float) -> float:
        """Return when the falling curve passes a loss, or else its end. A shorter schedule would get there sooner."""
        seconds, losses = zip(*self.curve, (self.outcome.seconds, self.outcome.loss), strict=True)
        return float(np.interp(loss, losses[::-1], seconds[::-1]))


def models_of(run: Recipe | Job, seed: int) -> Path:
    """Return the directory that holds the evaluated models of a run, which are named after their steps."""
    return MODELS / hashlib.sha256(f"{name_of(run)} {seed}".encode()).hexdigest()[:12]


def _keep(learner: Learner, directory: Path, step: int) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    torch.save(learner.model.state_dict(), directory / f"{step}.pt")


def _train_alone(recipe: Recipe, seed: int) -> Record:
    curve = []

    def evaluate(step: int, learner: Learner) -> None:
        if step % EVALUATE_EVERY_STEPS == 0 or step == recipe.num_steps:
            _keep(learner, models_of(recipe, seed), step)
        if step % EVALUATE_EVERY_STEPS == 0 and step < recipe.num_steps:
            curve.append((step * STEP_SECONDS, learner.held_out_loss()))
            print(*curve[-1], flush=True)

    outcome = train_alone(recipe, seed, evaluate)._replace(seconds=recipe.num_steps * STEP_SECONDS)
    return Record(name_of(recipe), seed, hf_diloco.__version__, outcome, curve)


def _train_together(job: Job, seed: int) -> Record:
    run, curve = start_run(job, seed), []
    shutil.rmtree(models_of(job, seed), ignore_errors=True)  # An earlier run was evaluated at other steps.
    period_seconds = EVALUATE_EVERY_STEPS * STEP_SECONDS / job.num_machines
    while True:
        seconds = (len(curve) + 1) * period_seconds
        run.run(until=seconds)
        judge = global_model(run, job.recipe)
        _keep(judge, models_of(job, seed), run.outer_step)
        if run.saved_at is not None:
            return Record(name_of(job), seed, hf_diloco.__version__, finish_run(run, job), curve)
        curve.append((seconds, judge.held_out_loss()))
        print(*curve[-1], flush=True)


class Records:
    """Appends records to a JSON Lines file."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def stored(self, run: Recipe | Job, seed: int) -> Record | None:
        """Return the newest record of a run."""
        lines = self._path.read_text().splitlines() if self._path.exists() else []
        for fields in map(json.loads, reversed(lines)):
            if (fields["run"], fields["seed"]) == (name_of(run), seed):
                return Record(**fields | {"outcome": Outcome(**fields["outcome"])})
        return None

    def train(self, run: Recipe | Job, seed: int) -> Record:
        """Train a run, and store its record."""
        record = _train_alone(run, seed) if isinstance(run, Recipe) else _train_together(run, seed)
        with self._path.open("a") as file:
            file.write(json.dumps(record._asdict() | {"outcome": record.outcome._asdict()}) + "\n")
        print(record.run, record.outcome, flush=True)
        return record

    def measure(self, run: Recipe | Job, seed: int) -> Record:
        """Return the record of a run, after training it if it has none."""
        return self.stored(run, seed) or self.train(run, seed)


def _neighbors(recipe: Recipe) -> list[Recipe]:
    rates = [replace(recipe, lr=recipe.lr * factor) for factor in (0.5, 2)]
    warmups = [replace(recipe, warmup_share=recipe.warmup_share * factor) for factor in (0.5, 2)]
    return [one for one in rates + warmups if one.warmup_share <= MAX_WARMUP_SHARE]


def runs(records: Records, num_steps: int = NUM_STEPS) -> dict[str, Recipe | Job]:
    """Tune the recipe, and return the runs to compare by name."""
    best = hill_climb(FIRST_RECIPE, _neighbors, lambda recipe: records.measure(recipe, SEARCH_SEED).outcome.loss)
    recipe = replace(best, num_steps=num_steps)
    jobs = {name: Job(recipe, accumulation=8, step_seconds=STEP_SECONDS, **fleet) for name, fleet in FLEETS.items()}
    return {"alone": recipe, **jobs}


def stored_runs(records: Records, num_steps: int = NUM_STEPS) -> dict[str, Record]:
    """Return the records of the compared runs by name, omitting those that are missing."""
    return {name: record for name, run in runs(records, num_steps).items() if (record := records.stored(run, SEED))}


def table(by_name: dict[str, Record], labels: dict[str, str] = LABELS) -> str:
    """Compare the runs with one machine's, as Markdown."""
    rows = []
    for name, record in by_name.items():
        outcome = record.outcome
        row = {"Run": labels[name], "Hours": f"{outcome.seconds / 3600:.1f}", "Loss": f"{outcome.loss:.3f}"}
        of_fleet = {
            "Change": f"{100 * (outcome.loss / by_name['alone'].outcome.loss - 1):+.1f} %",
            "Crashes": str(outcome.num_failures),
            "Interval": f"{outcome.mean_interval:.0f}",
            "Total GB": f"{outcome.bytes_moved / 1e9:,.0f}",
        }
        rows.append(row | (of_fleet if name != "alone" else dict.fromkeys(of_fleet, "")))
    return markdown(rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--docs", action="store_true", help="update the table of docs/quality.md")
    choice.add_argument("--again", nargs="+", choices=LABELS, help="train only these runs, even if they are stored")
    parser.add_argument("--results", type=Path, default=RESULTS)
    parser.add_argument("--steps", type=int, default=NUM_STEPS, help="of the compared runs")
    options = parser.parse_args()
    use_one_thread()
    records = Records(options.results)
    by_name = runs(records, options.steps)
    obtain = records.train if options.again else records.measure
    for name in options.again or LABELS:
        outcome = obtain(by_name[name], SEED).outcome
        print(f"{name}: loss {outcome.loss:.4f}, {outcome.seconds:,.0f} s, {outcome.bytes_moved / 1e9:,.0f} GB")
    if options.docs:
        update_page({"larger_model": table(stored_runs(records, options.steps))})


if __name__ == "__main__":
    main()
