"""Turns the successive statuses of a run into curves, as Trainer would draw them on one machine."""

import statistics
from typing import NamedTuple

from hf_diloco.storage.status_file import LearnerStatus, Status
from hf_diloco.syncer.monitoring.metrics import numbers


class Point(NamedTuple):
    """The values of some curves at one step of the recipe."""

    step: int
    values: dict[str, float]


class Curves:
    """Returns each point once, however often a status repeats it.

    Args:
        earlier: The last status of the run's previous syncer, whose evaluations are already drawn.
    """

    def __init__(self, earlier: Status) -> None:
        self._trained_step: int | None = None
        self._evaluated_steps = set(_evaluations(earlier))
        self._learner_states: dict[int, tuple[int, bool, bool | None]] = {}

    def training(self, status: Status) -> list[Point]:
        """Return the training loss and the learning rate, if the run has taken a step since the last call."""
        step, loss = status.step, status.training_loss
        if loss is None or step == self._trained_step:
            return []
        self._trained_step = step
        values = {"train/loss": loss}
        trainers = [row for row in status.learners if row.is_connected or row.finished]
        if rates := [row.learning_rate for row in trainers if row.learning_rate is not None]:
            values["train/learning_rate"] = statistics.fmean(rates)
        if status.total_epochs and status.progress is not None:
            values["train/epoch"] = status.progress * status.total_epochs
        return [Point(step, values)]

    def evaluations(self, status: Status, *, is_last: bool) -> list[Point]:
        """Return the new evaluations of the steps that the run has passed, or of all steps if the run is over.

        Several learners may evaluate the same step, and the final model is evaluated after the last one. Waiting for
        the next step leaves one point for each.
        """
        points = []
        for step, loss in sorted(_evaluations(status).items()):
            if step not in self._evaluated_steps and (is_last or step < status.step):
                self._evaluated_steps.add(step)
                points.append(Point(step, {"eval/loss": loss}))
        return points

    def details(self, status: Status) -> list[Point]:
        """Return the run's other metrics, and those of each learner that has trained since the last call."""
        active = {row.learner_id for row in status.learners if self._has_news(row)}
        values = {}
        for name, by_learner in numbers(status).items():
            for learner_id, value in by_learner.items():
                if learner_id is None:
                    values[f"diloco/{name}"] = value
                elif learner_id in active:
                    values[f"{name.removeprefix('learner_')}/learner-{learner_id}"] = value
        return [Point(status.step, values)]

    def _has_news(self, row: LearnerStatus) -> bool:
        state = row.steps, row.hung, row.finished
        has_changed = state != self._learner_states.get(row.learner_id)
        self._learner_states[row.learner_id] = state
        return has_changed and (row.is_connected or bool(row.finished))


def _evaluations(status: Status) -> dict[int, float]:
    """Return the held-out loss by step. The global model's takes the place of a learner's local one."""
    losses = {}
    for score in sorted(status.script_results.recent, key=lambda one: (one.model != "local", one.model == "final")):
        if score.loss is not None:
            losses[score.global_step if score.recipe_step is None else score.recipe_step] = score.loss
    return {status.step_scale.step(outer_step): loss for outer_step, loss in status.evaluations} | losses
