"""Counts the seeds to which each conditional check applies, so that no check can silently stop applying."""

from enum import Enum

from fault_simulation.scheduler import scheduler

MIN_SHARE = 0.1


class Check(Enum):
    """The checks that do not apply to every run."""

    LAST_STEP = "a run by steps reaches its last step"
    BUDGET = "a run by tokens meets its budget"
    EPOCHS = "a run by epochs trains all of its examples"
    COVERAGE = "the coverage matches the model"
    MERGED_STEPS = "the model holds every merged step"
    NO_LOST_MERGE = "no merge is lost on healthy disks"
    LOSS_HAS_CAUSE = "no step is lost without a cause"
    SUMMARY = "the summary admits lost work"
    SAVED_STEPS = "a resumed checkpoint is merged or reported as lost"
    SAFE_STEPS = "a stop or a restart loses nothing"
    ANSWERED = "a departing learner gets an answer"
    REJECTED_DELIVERY = "an update of a departing learner is rejected"
    ONE_PEAK = "all learners have one peak rate"
    SCHEDULE_BY_STEPS = "the schedule follows the steps"
    SCHEDULE_BY_WORK = "the schedule follows the work"
    ENDING = "the ending does not harm the model"
    SAVED_LOSS = "the reported loss is that of the saved model"
    BUFFER_HANDED_OVER = "a new process starts from a trained buffer"
    BEST_MODEL = "only a better model or a rollback releases a best model"
    EXPORT = "the command of the summary exports the evaluated model"
    MIRROR = "the mirror restores the model"


def applies(check: Check, condition: object = True) -> bool:
    """Return ``condition``, and count the check for the current seed if it holds."""
    if condition:
        scheduler.applied.add(check.value)
    return bool(condition)
