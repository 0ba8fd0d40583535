"""Gives a recipe to a run that has none.

Up to format 13, each learner could add its whole batch to every step. That is a recipe for as many learners as the run
has had, whose step is the global step. The run thus keeps its learning rate, its schedule and its remaining examples.
"""

from __future__ import annotations

import math
import statistics

import msgspec

from hf_diloco.protocol.data_records import DataSpec
from hf_diloco.protocol.recipe_batch import RecipeBatch
from hf_diloco.protocol.schedule import StepSpec
from hf_diloco.storage.migrations.chain import Record
from hf_diloco.storage.run_totals import Workload


def add_recipe(meta: Record) -> None:
    """Add the number of learners and their combined batch to the metadata of a checkpoint."""
    terms, facts = meta["terms"], meta["facts"]
    if terms["config"].get("recipe_learners") is not None:
        return
    num_learners = max(terms["config"].get("expected_learners") or 1, _most_participants(facts))
    set_recipe_learners(terms["config"], num_learners)

    first_step = terms["hello"].get("resumed_at", 0)
    batch = RecipeBatch.proposed_by(terms["learner_id"], _first_step_spec(terms["hello"]), num_learners, first_step)
    # Such a run has not always counted examples, so its tokens tell how far the merges in the journal have taken it.
    num_tokens = sum(sum(account["merged"].values()) for account in facts["accounts"])
    steps_per_token = max(_merged_step(meta) - first_step, 0) / (num_tokens or math.inf)
    terms["recipe"] = list(batch._replace(steps_per_token=steps_per_token))


def set_recipe_learners(settings: Record, num_learners: int) -> None:
    """Store the number as if the user had passed it, which is what a new run of this kind needs."""
    settings["recipe_learners"] = num_learners
    if isinstance(settings.get("not_given"), list):
        settings["not_given"] = [name for name in settings["not_given"] if name != "recipe_learners"]


def _merged_step(meta: Record) -> float:
    """Return the global step up to which the fragments have merged the learners' work, on average."""
    facts = meta["facts"]
    mean_step = statistics.fmean(fragment["version"][1] for fragment in meta["fragments"])
    return float(facts["outer_step"] if facts.get("final") else min(mean_step, facts["outer_step"]))


def _most_participants(facts: Record) -> int:
    if facts.get("workload") is not None:
        return int(msgspec.convert(facts["workload"], Workload).max_participants)
    return math.ceil(int(facts["num_participants"]) / max(int(facts["num_merges"]), 1))


def _first_step_spec(hello: Record) -> StepSpec:
    """Describe the step of the first learner. Before format 7, only its data told the size."""
    if hello.get("step") is not None:
        return msgspec.convert(hello["step"], StepSpec)
    return StepSpec(msgspec.convert(hello["data"], DataSpec).step_size if hello.get("data") else 0)
