"""Counts the examples of a learner's step, by which a run follows its recipe.

On one machine, the short last step of an epoch uses up one of ``max_steps`` like any other. The learner that reads the
end of an epoch therefore also counts the examples which that step lacks, so that every step of the recipe has the same
count. The coverage of a dataset counts only the examples that were read.
"""

from typing import NamedTuple

from hf_diloco.core.spans import Spans, size_of
from hf_diloco.protocol.data_records import DataSpec
from hf_diloco.protocol.schedule import Schedule, StepSpec


class StepRead(NamedTuple):
    """What a step has read from the data that the syncer distributes.

    Attributes:
        num_examples: The examples over all ranks, or 0 if they are unknown.
        ended_epoch_size: The size of the epoch whose last example has ended the step, or else 0.
        growth: The factor by which the script has changed its accumulation since it joined.
    """

    num_examples: int = 0
    ended_epoch_size: int = 0
    growth: float = 1.0

    @classmethod
    def of(cls, spans: Spans, spec: DataSpec) -> StepRead:
        """Describe a step that has read the given positions."""
        # The positions of a sampler that generates are counted in the run's groups, which may not be the learner's.
        if not spans or spec.can_regroup:
            return cls()
        _, end = spans[-1]
        if spec.epoch_size and end % spec.epoch_size == 0:
            return cls(size_of(spans), spec.epoch_size)
        return cls(size_of(spans))


def count_examples(read: StepRead, schedule: Schedule, step: StepSpec, *, has_divided: bool = False) -> float:
    """Return the examples that a step counts for.

    ``has_divided`` says whether the run has divided an earlier step. A loop may then take short steps even with the
    whole share, to fit its own count of steps.

    A script that raises its accumulation still takes ``max_steps`` steps, so each of its examples then counts less.
    """
    if read.growth != 1:
        grown = schedule._replace(
            recipe_batch=round(schedule.recipe_batch * read.growth),
            step_examples=round(schedule.step_examples * read.growth),
        )
        count = count_examples(read._replace(growth=1.0), grown, step, has_divided=has_divided)
        return count / read.growth
    recipe_batch, whole_step = int(schedule.recipe_batch), int(schedule.step_examples)
    if not recipe_batch:
        return read.num_examples
    if not read.num_examples:
        return schedule.part_of(whole_step) if step.is_divisible else whole_step
    # A loop that accumulates by its own count reads more than the syncer knows, until it has reported that.
    num_examples = read.num_examples if step.num_divisible_parts > 1 else min(read.num_examples, whole_step)
    is_undivided = (schedule.batch_share == 1 and not has_divided) or not step.is_divisible
    if is_undivided and num_examples <= whole_step == recipe_batch:
        # This is a step of the recipe itself, however the script treats the end of an epoch or a stream.
        return recipe_batch
    return num_examples + (-read.ended_epoch_size) % recipe_batch
