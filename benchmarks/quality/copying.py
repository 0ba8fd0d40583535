"""Splits the held-out loss of larger_model.py's runs into the tokens that can be copied from the context, and the rest.

A token can be copied if it has already followed the same token in its sequence. Models learn to use this rather
suddenly, so a run that does so late can end far behind.

    python benchmarks/quality/copying.py home
    python benchmarks/quality/copying.py home --rate-factor 0.5 --revision 2    # without damping
    python benchmarks/quality/copying.py home --second-model --uncompressed

This evaluates the models that larger_model.py has kept. If there are none, it trains the run first, which takes about
an hour of one core. Needs gcc and dict-gcide.
"""

from __future__ import annotations

import argparse
from dataclasses import replace
from pathlib import Path

import larger_model
import second_model
import torch
from family_models import long_sequences
from quality_runs import use_one_thread
from quality_tasks import TASKS
from speedup_runs import Recipe, make_learner
from torch import Tensor


def can_be_copied(inputs: Tensor, targets: Tensor) -> Tensor:
    """Return which targets have followed the same input earlier. All shapes are (sequences, tokens)."""
    has_same_input = inputs[:, :, None] == inputs[:, None, :]
    has_same_target = targets[:, :, None] == targets[:, None, :]
    return (has_same_input & has_same_target).tril(-1).any(-1)


def describe(recipe: Recipe, model: Path) -> str:
    """Evaluate a kept model."""
    judge = make_learner(recipe, larger_model.SEED)
    judge.model.load_state_dict(torch.load(model))
    _, held_out = long_sequences(TASKS[recipe.task])
    losses, is_copy = judge.token_losses(), can_be_copied(*held_out)
    return (
        f"step {model.stem}: all {losses.mean():.3f}, copied {losses[is_copy].mean():.3f}, "
        f"others {losses[~is_copy].mean():.3f}, share copied {is_copy.float().mean():.3f}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("run", choices=larger_model.LABELS)
    parser.add_argument("--rate-factor", type=float, default=1.0, help="multiplies the recipe's learning rate")
    parser.add_argument("--revision", type=int, help="of the arithmetic; 2 is that of release 0.11")
    parser.add_argument("--uncompressed", action="store_true", help="send bf16, at the interval of the homes")
    parser.add_argument("--second-model", action="store_true", help="use the quicker model of second_model.py")
    parser.add_argument("--results", type=Path)
    parser.add_argument("--steps", type=int)
    options = parser.parse_args()
    if options.second_model and options.run == "spot":
        parser.error("The second model has no run on spot machines.")
    use_one_thread()
    benchmark = second_model if options.second_model else larger_model
    records = larger_model.Records(options.results or benchmark.RESULTS)
    runs = benchmark.runs(records)
    lr = runs["alone"].lr * options.rate_factor
    run = recipe = replace(runs["alone"], lr=lr, num_steps=options.steps or benchmark.NUM_STEPS)
    if options.run != "alone":
        run = replace(runs[options.run], recipe=recipe, revision=options.revision)
        if options.uncompressed:
            run = replace(run, wire_format="bf16", links="home for bf16")
    models = larger_model.models_of(run, larger_model.SEED)
    if not (models.exists() and records.stored(run, larger_model.SEED)):
        records.train(run, larger_model.SEED)
    for model in sorted(models.iterdir(), key=lambda path: int(path.stem)):
        print(describe(recipe, model), flush=True)


if __name__ == "__main__":
    main()
