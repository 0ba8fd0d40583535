"""Splits the held-out loss of larger_model.py's runs into the tokens that can be copied from the context, and the rest.

A token can be copied if it has already followed the same token in its sequence. Models learn to use this rather
suddenly, so a run that does so late can end far behind.

    python benchmarks/quality/copying.py alone
    python benchmarks/quality/copying.py home --rate-factor 0.5

A run takes about an hour of one core. Each evaluation is appended to copying_results.jsonl, and its model is kept in
build/quality/models. Needs gcc and dict-gcide.
"""

from __future__ import annotations

import argparse
import json
from dataclasses import replace
from itertools import count
from pathlib import Path

import larger_model
import torch
from family_models import FamilyLearner, long_sequences
from quality_runs import use_one_thread
from quality_tasks import CACHE, TASKS
from speedup_runs import Job, Recipe, global_model, start_run, train_alone
from torch import Tensor

import hf_diloco

RESULTS = Path(__file__).with_name("copying_results.jsonl")
MODELS = CACHE / "models"


def can_be_copied(inputs: Tensor, targets: Tensor) -> Tensor:
    """Return which targets have followed the same input earlier. All shapes are (sequences, tokens)."""
    has_same_input = inputs[:, :, None] == inputs[:, None, :]
    has_same_target = targets[:, :, None] == targets[:, None, :]
    return (has_same_input & has_same_target).tril(-1).any(-1)


def _evaluate(name: str, recipe: Recipe, step: int, learner: FamilyLearner) -> None:
    _, held_out = long_sequences(TASKS[recipe.task])
    losses, is_copy = learner.token_losses(), can_be_copied(*held_out)
    parts = {"loss": losses, "copied": losses[is_copy], "others": losses[~is_copy], "share_copied": is_copy.float()}
    record = {"run": name, "lr": recipe.lr, "release": hf_diloco.__version__, "step": step}
    line = json.dumps(record | {part: round(float(values.mean()), 4) for part, values in parts.items()})
    print(line, flush=True)
    with RESULTS.open("a") as file:
        file.write(line + "\n")
    MODELS.mkdir(parents=True, exist_ok=True)
    torch.save(learner.model.state_dict(), MODELS / f"{name}-{recipe.lr:g}-{step}.pt")


def _follow_machine(name: str, recipe: Recipe) -> None:
    def after_step(step: int, learner: FamilyLearner) -> None:
        if step % larger_model.EVALUATE_EVERY_STEPS == 0:
            _evaluate(name, recipe, step, learner)

    train_alone(recipe, larger_model.SEED, after_step)


def _follow_fleet(name: str, job: Job) -> None:
    run = start_run(job, larger_model.SEED)
    period_seconds = larger_model.EVALUATE_EVERY_STEPS * job.step_seconds / job.num_machines
    for seconds in count(period_seconds, period_seconds):
        run.run(until=seconds)
        _evaluate(name, job.recipe, run.outer_step, global_model(run, job.recipe))
        if run.saved_at is not None:
            return


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("run", choices=larger_model.LABELS)
    parser.add_argument("--rate-factor", type=float, default=1.0, help="multiplies the recipe's learning rate")
    options = parser.parse_args()
    use_one_thread()
    runs = larger_model.runs(larger_model.Records(larger_model.RESULTS))
    recipe = replace(runs["alone"], lr=runs["alone"].lr * options.rate_factor)
    if options.run == "alone":
        _follow_machine(options.run, recipe)
    else:
        _follow_fleet(options.run, replace(runs[options.run], recipe=recipe))


if __name__ == "__main__":
    main()
