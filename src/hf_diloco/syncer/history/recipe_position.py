"""Finds the recipe's batch and step in a stored run."""

from __future__ import annotations

from dataclasses import replace

from hf_diloco.protocol.length import Count, WorkDone
from hf_diloco.protocol.recipe_batch import RecipeBatch
from hf_diloco.storage.saved_run import History, SavedRun
from hf_diloco.syncer.status.accounting import Ledger


def stored_recipe(saved: SavedRun, history: History, ledger: Ledger) -> RecipeBatch:
    """Return the batch of a run's recipe. ``ledger`` holds the counts of ``saved`` and ``history``."""
    recipe = history.recipe or saved.run_spec.recipe
    if recipe.steps_per_token is None:
        return recipe
    # The count of examples continues from the step that the run's tokens amount to.
    num_steps = ledger.tokens_merged * recipe.steps_per_token or _steps_without_ratio(saved, history, ledger)
    first_step = recipe.first_step + num_steps - ledger.examples_merged / recipe.counted_size
    return recipe._replace(first_step=first_step, is_settled=recipe.is_known and num_steps > 0, steps_per_token=None)


def _steps_without_ratio(saved: SavedRun, history: History, ledger: Ledger) -> float:
    """Estimate the recipe's steps in a run whose syncer died before its second checkpoint."""
    run_spec = saved.run_spec
    last_step = history.merges[-1].version.outer_step if history.merges else saved.facts.outer_step
    num_global_steps = max(last_step - run_spec.hello.resumed_at, 0)
    if ledger.workload is None:
        return num_global_steps
    if_undivided = ledger.workload.num_steps / run_spec.layout.num_fragments / run_spec.config.recipe_learners
    # Learners divide their steps so that a global step is one of the recipe, as far as their accumulation allows.
    return min(max(num_global_steps, if_undivided / run_spec.hello.step.num_parts), if_undivided)


def stored_recipe_step(saved: SavedRun, history: History) -> int:
    """Return the step that a stored run has merged, if its length is set in steps of a recipe."""
    return round(stored_recipe_position(saved, history))


def stored_recipe_position(saved: SavedRun, history: History) -> float:
    """Like :func:`stored_recipe_step`, but include the merged part of an incomplete step."""
    ledger = Ledger(saved.run_spec.layout.num_fragments)
    ledger.restore(saved.facts, history, history.merges)
    length = replace(saved.run_spec, recipe=stored_recipe(saved, history, ledger)).length
    global_step = max([saved.facts.outer_step, *(merge.version.outer_step for merge in history.merges)])
    return length.reached(WorkDone(global_step, examples=Count(ledger.examples_merged)))
