"""Chooses and stores the batch of a run's recipe, and tells the user about learners whose batch differs.

Unless ``recipe_batch_size`` states it, the batch is that of the checkpoint which the run continues, or else that of the
learner which connected first. The latter is settled when that learner has completed a step and knows its size. If the
learner disconnects before, as after running out of memory, the next one takes its place. Choosing the first to complete
a step instead would favor the one with the smallest batch.
"""

from collections.abc import Callable

from hf_diloco.algorithm.part_sizes import MIN_PART_SIZE, part_sizes
from hf_diloco.core.quality_warnings import LARGE_BATCH_RISK, is_batch_too_large
from hf_diloco.protocol.length import Unit
from hf_diloco.protocol.recipe_batch import RecipeBatch
from hf_diloco.protocol.schedule import StepSpec
from hf_diloco.protocol.syncer.progress.recipe import Recipe
from hf_diloco.storage import events
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.storage.tape import Tape
from hf_diloco.syncer.status.accounting import Ledger


class BatchChoice:
    """Keeps ``run_spec.recipe`` up to date, and records each change on the tape before a merge can depend on it.

    Args:
        run_spec: The description of the run.
        recipe: Divides the batch among the learners.
        ledger: The run's counts.
        tape: The event tape.
        warn: Shows a warning about a learner in both terminals.

    Attributes:
        disagreement: The last warning that the order of joining has chosen the present batch. The summary repeats it.
    """

    def __init__(
        self, run_spec: RunSpec, recipe: Recipe, ledger: Ledger, tape: Tape, warn: Callable[[int, str], None]
    ) -> None:
        self._recipe_learners = run_spec.config.recipe_learners
        self._run_spec = run_spec
        self._recipe = recipe
        self._ledger = ledger
        self._tape = tape
        self._warn = warn
        # The learners are kept in the order in which they connected.
        self._connected: dict[int, StepSpec] = {}
        self._have_stepped: set[int] = set()
        self._has_warned_of_growth = False
        self.disagreement: str | None = None
        self._set(self._initial_batch(run_spec))

    def _initial_batch(self, run_spec: RunSpec) -> RecipeBatch:
        batch, saved = self._batch, run_spec.hello.recipe_position
        if saved is not None and saved.batch_size and batch.is_known and not batch.is_settled:
            batch = RecipeBatch.continuing(saved)
        stated = run_spec.config.recipe_batch_size
        # A stored size may have been multiplied by `_add_accumulation`.
        was_stated = self._batch.learner_id is None and stated == (batch.size if batch.is_whole else batch.counted_size)
        return batch.resized(stated, self._ledger.examples_merged) if stated and not was_stated else batch

    @property
    def _batch(self) -> RecipeBatch:
        return self._run_spec.recipe

    @property
    def _is_from_checkpoint(self) -> bool:
        return self._batch.learner_id is None and not self._run_spec.config.recipe_batch_size

    @property
    def _unit(self) -> str:
        data = self._run_spec.hello.data
        return "examples" if data is None else data.unit

    def join(self, learner_id: int, step: StepSpec) -> None:
        """Register a connection."""
        self._connected[learner_id] = step
        self._have_stepped.discard(learner_id)
        self._follow_first_learner()
        if step.num_by_hand > 1:  # It has trained before, and must not count its whole steps in the batch's old unit.
            self._add_accumulation(self._proposal(learner_id))

    def forget(self, learner_id: int) -> None:
        """Forget a learner that has disconnected."""
        self._connected.pop(learner_id, None)
        self._have_stepped.discard(learner_id)
        self._follow_first_learner()

    def record_step(self, learner_id: int, step: StepSpec) -> None:
        """Record that a learner has completed this step, so that its batch fits in its memory."""
        if step.count_varies and self._batch.is_settled and not self._batch.count_varies:
            self._set(self._batch._replace(count_varies=True))
        if not step.num_by_hand:
            return
        self._connected[learner_id] = step
        if learner_id in self._have_stepped:
            return
        self._have_stepped.add(learner_id)
        self._follow_first_learner()
        own = self._proposal(learner_id)
        if step.may_shrink and own.size < self._batch.size and learner_id == self._batch.learner_id:
            self._set(self._batch.resized(own.size, self._ledger.examples_merged, learner_id))
        self._add_accumulation(own)
        self._compare(learner_id)

    def record_part_failure(self, learner_id: int, *, fails_on_parts: bool) -> None:
        """Record that the script has failed on a part of its device batch, or that a whole batch has not helped.

        All learners run the same script, and this one may return under another id, so the run keeps the result.
        """
        if fails_on_parts == self._batch.fails_on_parts:
            return
        self._set(self._batch._replace(fails_on_parts=fails_on_parts))
        if fails_on_parts:
            self._warn(
                learner_id,
                f"Learner {learner_id} has failed on a part of its device batch. From now on, the learners keep their "
                "batches whole, unless they are started with HF_DILOCO_DIVIDE_BATCH=on.",
            )

    def _add_accumulation(self, own: RecipeBatch) -> None:
        """Record what a loop accumulates by its own count, and multiply a stored batch that has left it out.

        The batch of a checkpoint has left it out only if it is the step that the loop declares.
        """
        batch = self._batch
        if batch.num_by_hand or not (batch.is_settled and batch.is_known and own.is_known):
            return
        if batch.is_whole or (self._is_from_checkpoint and batch.size != own.counted_size):
            self._set(batch.including(own.num_by_hand, self._ledger.examples_merged))
        elif batch.size == own.size:
            self._set(batch.accumulated(1))
        elif batch.learner_id is None or batch.size < own.size:
            self._set(batch.accumulated(own.num_by_hand))

    def take_growth_advice(self) -> tuple[int, str] | None:
        """Return a learner and its remedy when the combined batch first becomes too large."""
        growth = self._recipe.growth
        if self._has_warned_of_growth or not self._have_stepped or not is_batch_too_large(growth):
            return None
        # If a small machine has set the batch by connecting first, `_compare` gives the right remedy.
        largest = max(self._proposal(learner_id).size for learner_id in self._connected)
        if self._batch.learner_id is not None and not is_batch_too_large(growth * self._batch.size / largest):
            return None
        self._has_warned_of_growth = True
        learner_id = max(sorted(self._have_stepped), key=lambda who: _smallest_step(self._connected[who]))
        num_learners = max(len(self._connected), self._run_spec.config.expected_learners)
        remedy = _division_remedy(self._connected[learner_id])
        problem = f"With {num_learners} learners, the combined batch has grown to {growth:.1f} times the recipe's"
        return learner_id, f"{problem}, {LARGE_BATCH_RISK}. {remedy}"

    def _proposal(self, learner_id: int) -> RecipeBatch:
        step = self._connected[learner_id]
        if self._batch.count_varies and self._batch.num_by_hand:
            step = step._replace(num_by_hand=self._batch.num_by_hand)
        return RecipeBatch.proposed_by(learner_id, step, self._recipe_learners, self._batch.first_step)

    def _follow_first_learner(self) -> None:
        if self._batch.is_settled or not self._connected:
            return
        first = next(iter(self._connected))
        batch = self._proposal(first)._replace(
            is_settled=first in self._have_stepped, fails_on_parts=self._batch.fails_on_parts
        )
        if batch == self._batch:
            return
        self._set(batch)
        for learner_id in sorted(self._have_stepped):
            self._compare(learner_id)

    def _set(self, batch: RecipeBatch) -> None:
        previous = self._batch
        self._tape.record(events.RecipeChosen(batch=batch))
        self._run_spec.recipe = batch
        self._recipe.set_batch(batch)
        if batch.size != previous.size and batch.counted_size != previous.counted_size:
            self.disagreement = None
            for learner_id in sorted(self._have_stepped):
                text = f"Learner {learner_id} began with a recipe's batch of {previous.size:,} {self._unit}, but now"
                self._warn(learner_id, f"{text} {self._describe()}")

    def _compare(self, learner_id: int) -> None:
        batch, own = self._batch, self._proposal(learner_id)
        if batch.is_provisional or not (batch.is_known and own.is_known) or own.size == batch.size:
            return
        text = f"The script of learner {learner_id} has a batch of {own.size:,} {self._unit}"
        if self._recipe_learners > 1:
            text += f" on {self._recipe_learners} learners"
        text += f", but {self._describe()}"
        if not self._run_spec.config.recipe_batch_size:
            text += (
                f" If the recipe was tuned for {own.size:,}, start or resume the run with --recipe-batch-size "
                f"{own.size}."
            )
        if batch.learner_id is not None:
            self.disagreement = text
        self._warn(learner_id, text)

    def _describe(self) -> str:
        """Say which batch counts, and what that means for the length of the run."""
        batch, length = self._batch, self._run_spec.length
        origin = "--recipe-batch-size" if batch.learner_id is None else f"the script of learner {batch.learner_id}"
        if self._is_from_checkpoint:
            origin = "the checkpoint that the run continues"
        elif batch.learner_id is None and batch.size != self._run_spec.config.recipe_batch_size:
            origin += f" times the {batch.num_by_hand} batches that the loop accumulates by its own count"
        text = f"the recipe's batch is {batch.size:,}, from {origin}."
        if length.unit is not Unit.RECIPE_STEPS:
            return f"{text} That sets the size of the steps, and does not change the run's length of {length}."
        num_examples = round((length.amount - batch.first_step) * batch.size)
        return f"{text} The run therefore ends its {length} after about {num_examples:,} {self._unit}."


def _smallest_step(step: StepSpec) -> float:
    """Return the fewest examples that a learner can train in a step, or 0 if that is unknown."""
    batch_share = part_sizes(step.num_slices)[0] / step.num_slices
    return step.num_examples * step.num_by_hand * batch_share / step.num_divisible_parts


def _division_remedy(step: StepSpec) -> str:
    """Give the setting or the edit with which a learner can take shorter steps."""
    accumulation = step.num_parts * step.num_by_hand
    if step.counts_by_itself and accumulation > 1:
        return (
            "The learners cannot leave out batches, because the loop decides by itself when to step. Use fewer "
            f"learners, or edit the script: pass gradient_accumulation_steps={accumulation} to Accelerator, train each "
            "batch inside `with accelerator.accumulate(model):`, and remove the loop's own division of the loss and "
            "its condition for optimizer.step()."
        )
    if step.divides_batch is False and step.device_batch > MIN_PART_SIZE:
        return (
            f"This learner keeps its device batch of {step.device_batch} examples, and its log says why. If its loss "
            "treats each example by itself, restart the learners with HF_DILOCO_DIVIDE_BATCH=on. Otherwise, use fewer."
        )
    return "The script's steps cannot be divided further. Use fewer learners, or tune a recipe with a larger batch."
