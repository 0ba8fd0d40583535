"""Gives a recipe to a run that has none, and a position in it to a run that did not count its examples.

Up to format 13, each learner could add its whole batch to every step. That is a recipe for as many learners as the run
has had, whose step is the global step. The run thus keeps its learning rate, its schedule and its remaining examples.

Up to format 14, a run by steps that began with an unedited loop ended with the count of its fastest learner, even if it
had trained more examples than its recipe by then. Such a run keeps its step, and counts its examples from there.
"""

import math
import statistics

import msgspec

from hf_diloco.protocol.data_records import DataSpec
from hf_diloco.protocol.length import Unit
from hf_diloco.protocol.recipe_batch import RecipeBatch
from hf_diloco.protocol.schedule import StepSpec
from hf_diloco.storage.migrations.chain import Record
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.storage.run_totals import Workload

_TAKES_ALL_STEPS = 4  # the position of that field in a stored `StepSpec`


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


def store_batch_of_recipe(meta: Record) -> None:
    """Format 7 always used the batch of the first learner, and converted tokens to steps by the ratio of two totals."""
    terms = meta["terms"]
    num_learners = terms["config"].get("recipe_learners")
    if num_learners is None or terms.get("recipe") is not None:
        return
    first_step = terms["hello"].get("resumed_at", 0)
    batch = RecipeBatch.proposed_by(terms["learner_id"], _first_step_spec(terms["hello"]), num_learners, first_step)
    steps_per_token = terms.get("reported_recipe_steps", 0.0) / (terms.get("reported_tokens") or math.inf)
    terms["recipe"] = list(batch._replace(steps_per_token=steps_per_token))


def with_position(
    recipe: RecipeBatch, run_spec: RunSpec, last_step: int, num_tokens: int, num_examples: float, work: Workload | None
) -> RecipeBatch:
    """Let a converted run count its examples from the step that its merged tokens amount to, its journal included."""
    if recipe.steps_per_token is None:
        return recipe
    num_steps = num_tokens * recipe.steps_per_token or _steps_without_ratio(run_spec, last_step, work)
    first_step = recipe.first_step + num_steps - num_examples / recipe.counted_size
    return recipe._replace(first_step=first_step, is_settled=recipe.is_known and num_steps > 0, steps_per_token=None)


def mark_surplus(meta: Record) -> None:
    """Mark a run that has counted the steps of a loop. Its journal may add to the surplus, which is left out later."""
    terms = meta["terms"]
    step = terms["hello"].get("step") or []
    if len(step) > _TAKES_ALL_STEPS and step[_TAKES_ALL_STEPS]:
        step[_TAKES_ALL_STEPS] = False
        terms["recipe"] = list(RecipeBatch(*terms["recipe"])._replace(may_have_surplus=True))


def without_surplus(recipe: RecipeBatch, run_spec: RunSpec, last_step: int, num_examples: float) -> RecipeBatch:
    """Leave out the examples that a marked run has trained beyond its steps, so that its schedule continues."""
    if run_spec.recipe.may_have_surplus and run_spec.length.unit is Unit.RECIPE_STEPS and last_step:
        recipe = recipe._replace(first_step=min(recipe.first_step, last_step - num_examples / recipe.counted_size))
    return recipe._replace(may_have_surplus=False)


def _steps_without_ratio(run_spec: RunSpec, last_step: int, workload: Workload | None) -> float:
    """Estimate the recipe's steps in a run whose syncer died before its second checkpoint."""
    num_global_steps = max(last_step - run_spec.hello.resumed_at, 0)
    if workload is None:
        return num_global_steps
    if_undivided = workload.num_steps / run_spec.layout.num_fragments / run_spec.config.recipe_learners
    # Learners divide their steps so that a global step is one of the recipe, as far as their accumulation allows.
    return min(max(num_global_steps, if_undivided / run_spec.hello.step.num_parts), if_undivided)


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
