"""Pre-trains several families of models with a recipe for one machine, alone and on four learners in virtual time.

    python benchmarks/quality/families.py --docs   # measures what is missing or stale, and updates docs/quality.md
    python benchmarks/quality/families.py --only GPT-2 --seed 1 --results new.jsonl

Both sides use the rate that is best for one machine on the same seed, because small models of some families are
unstable near that rate. They have up to 70,000 parameters, read characters, and stand for 1 B parameters with steps of
12 s. The tiny OPT instead learns a Markov chain in a short run, in which the number of steps limits the loss. It shows
what a recipe without gradient accumulation can lose on three learners. Needs gcc and dict-gcide.
"""

from __future__ import annotations

import argparse
import gc
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from family_models import FAMILIES
from quality_results import markdown, update_page
from quality_runs import use_one_thread
from speedup_results import Runs
from speedup_runs import Job, Recipe

RESULTS = Path(__file__).with_name("families_results.jsonl")
SEED = 41
TINY_OPT = "Tiny OPT"
_FIRST_RATE = 0.003
_SHORT_RECIPE = Recipe("adamw", 0.015, 240, batch_size=12, family=TINY_OPT, warmup_share=0, reads_chains=True)
_SHORT_JOB = Job(_SHORT_RECIPE, num_machines=3, accumulation=1, step_seconds=12)
_SHORT_RUNS = {
    "Three learners, no accumulation": _SHORT_JOB,
    "Data-parallel training with their batch": replace(_SHORT_JOB, is_ideal=True),
    "Three learners, an accumulation of 3": replace(_SHORT_JOB, accumulation=3),
}

Loss = Callable[[Recipe | Job], float]


def tuned(family: str, loss: Loss) -> Recipe:
    """Halve or double the rate while that lowers one machine's loss."""
    recipe = Recipe("adamw", _FIRST_RATE, num_steps=500, batch_size=16, family=family)
    for factor in (2, 0.5):
        while loss(neighbor := replace(recipe, lr=recipe.lr * factor)) < loss(recipe):
            recipe = neighbor
    return recipe


def _change(job: Job, loss: Loss) -> str:
    return f"{100 * (loss(job) / loss(job.recipe) - 1):+.1f} %"


def _family_cells(family: str, loss: Loss) -> dict[str, str]:
    recipe = tuned(family, loss)
    change = _change(Job(recipe, step_seconds=12), loss)
    return {"Family": family, "Rate": f"{recipe.lr:g}", "One machine": f"{loss(recipe):.3f}", "Change": change}


def tables(families: list[str], loss: Loss) -> dict[str, str]:
    """Return the tables with rows for these families as Markdown."""
    rendered = {"families": markdown([_family_cells(family, loss) for family in families if family != TINY_OPT])}
    if TINY_OPT in families:
        rows = [{"Run": name, "Change": _change(job, loss)} for name, job in _SHORT_RUNS.items()]
        rendered["short_run"] = markdown(rows)
    return rendered


def stored_tables() -> dict[str, str]:
    """Return the published tables, whichever code produced their results."""
    runs = Runs(RESULTS)
    rendered = tables([TINY_OPT], lambda run: runs.stored(run)[SEED].outcome.loss)
    return {"short_run": rendered["short_run"]}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=SEED)
    parser.add_argument("--results", type=Path, default=RESULTS)
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--only", nargs="+", choices=FAMILIES, default=list(FAMILIES))
    choice.add_argument("--docs", action="store_true", help="update the tables of docs/quality.md")
    options = parser.parse_args()
    use_one_thread()
    gc.freeze()
    runs = Runs(options.results)
    rendered = tables(options.only, lambda run: runs.measure(run, options.seed).outcome.loss)
    print(*rendered.values(), sep="\n\n")
    if options.docs:
        update_page(rendered)


if __name__ == "__main__":
    main()
