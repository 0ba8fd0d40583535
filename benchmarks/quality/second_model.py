"""Repeats the comparison of larger_model.py on home links, with a model on which no default was tuned.

Transformers' GPT-NeoX has 1.1 M parameters, a width of 128 and a context of 128. It trains once on 2.5 M BPE tokens of
PyTorch's sources, with a warm-up of 5 %. The rate is the best for one machine, on another seed and a tenth of the
steps. The four homes train once with the defaults, and once with the merge rule of release 0.11.

    python benchmarks/quality/second_model.py          # trains what is missing, and prints the manual's table
    python benchmarks/quality/second_model.py home

A run takes about ten minutes of one core. Needs gcc and dict-gcide.
"""

from __future__ import annotations

import argparse
from dataclasses import replace
from pathlib import Path

from family_models import LARGER_NEOX
from hill_climb import hill_climb
from larger_model import SEED, STEP_SECONDS, Records, table
from quality_results import SEARCH_SEED
from quality_runs import use_one_thread
from speedup_runs import Job, Recipe

RESULTS = Path(__file__).with_name("second_model_results.jsonl")
NUM_STEPS = 1200
FIRST_RECIPE = Recipe("code", 0.004, NUM_STEPS // 10, batch_size=16, family=LARGER_NEOX)
LABELS = {"alone": "One machine", "home": "Four homes", "undamped": "Four homes, without damping"}


def _neighbors(recipe: Recipe) -> list[Recipe]:
    return [replace(recipe, lr=recipe.lr * factor) for factor in (0.5, 2)]


def runs(records: Records) -> dict[str, Recipe | Job]:
    """Tune the recipe, and return the runs to compare by name."""
    best = hill_climb(FIRST_RECIPE, _neighbors, lambda recipe: records.measure(recipe, SEARCH_SEED).outcome.loss)
    recipe = replace(best, num_steps=NUM_STEPS)
    home = Job(recipe, accumulation=8, step_seconds=STEP_SECONDS, links="home")
    return {"alone": recipe, "home": home, "undamped": replace(home, revision=2)}


def stored_table(records: Records) -> str:
    """Compare the stored runs with one machine's, as Markdown."""
    return table({name: record for name, run in runs(records).items() if (record := records.stored(run, SEED))}, LABELS)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("run", nargs="?", choices=LABELS, help="train only this run, even if it is stored")
    parser.add_argument("--results", type=Path, default=RESULTS)
    options = parser.parse_args()
    use_one_thread()
    records = Records(options.results)
    if options.run:
        records.train(runs(records)[options.run], SEED)
        return
    for run in runs(records).values():
        records.measure(run, SEED)
    print(stored_table(records))


if __name__ == "__main__":
    main()
