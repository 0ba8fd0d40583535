"""Finds the recipe's batch and step in a stored run."""

from dataclasses import replace

from hf_diloco.protocol.length import Count, WorkDone
from hf_diloco.protocol.recipe_batch import RecipeBatch
from hf_diloco.storage.migrations.recipe import with_position, without_surplus
from hf_diloco.storage.saved_run import History, SavedRun
from hf_diloco.syncer.status.accounting import Ledger


def stored_recipe(saved: SavedRun, history: History, ledger: Ledger) -> RecipeBatch:
    """Return the batch of a run's recipe. ``ledger`` holds the counts of ``saved`` and ``history``."""
    recipe = history.recipe or saved.run_spec.recipe
    last_step = history.merges[-1].version.outer_step if history.merges else saved.facts.outer_step
    recipe = with_position(
        recipe, saved.run_spec, last_step, ledger.tokens_merged, ledger.examples_merged, ledger.workload
    )
    return without_surplus(recipe, saved.run_spec, last_step, ledger.examples_merged)


def last_merged_step(saved: SavedRun, history: History) -> int:
    """Return the global step of the newest merge of a stored run."""
    return max([saved.facts.outer_step, *(merge.version.outer_step for merge in history.merges)])


def stored_recipe_position(saved: SavedRun, history: History) -> float:
    """Return the step that a run by steps of a recipe has merged, with the merged part of an incomplete one."""
    ledger = Ledger.of_checkpoint(saved, history, history.merges)
    length = replace(saved.run_spec, recipe=stored_recipe(saved, history, ledger)).length
    return length.reached(WorkDone(last_merged_step(saved, history), examples=Count(ledger.examples_merged)))
