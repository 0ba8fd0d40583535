"""Averages the buffers and frozen parameters that learners change without gradients."""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

import torch
from torch import Tensor

# A value expires when one other learner has sent this many newer ones, so a dead or idle learner drops out.
_MAX_NEWER_REPORTS = 3


@dataclass
class _Report:
    learner_id: int
    values: dict[str, Tensor]
    has_finished: bool
    is_averaged: bool = False
    num_newer: Counter[int] = field(default_factory=Counter)  # by learner


class AuxiliaryAverage:
    """Keeps each learner's latest values of the changing tensors, and averages those that are recent."""

    def __init__(self) -> None:
        self._reports: list[_Report] = []

    @property
    def names(self) -> set[str]:
        """The tensors that have a value."""
        return {name for report in self._reports for name in report.values}

    def add(self, learner_id: int, values: Mapping[str, Tensor], *, has_finished: bool = False) -> bool:
        """Store a learner's values, and return whether a new average of them is due.

        It is due when every learner has reported since the last one, or one learner has reported twice. So the number
        of averages does not grow with the number of learners.
        """
        is_repeated = is_awaiting = False
        for report in self._reports:
            if report.values.keys().isdisjoint(values):
                continue
            report.num_newer[learner_id] += 1
            is_own = report.learner_id == learner_id
            has_expired = report.num_newer[learner_id] >= _MAX_NEWER_REPORTS and not report.has_finished
            if is_own or has_expired:
                report.values = {name: value for name, value in report.values.items() if name not in values}
                is_repeated |= is_own and not report.is_averaged
            else:
                is_awaiting |= report.is_averaged and not report.has_finished
        self._reports = [report for report in self._reports if report.values]
        self._reports.append(_Report(learner_id, dict(values), has_finished))
        return is_repeated or not is_awaiting

    def on_leave(self, learner_id: int) -> None:
        """Record that a learner will not be there at the end of the run."""
        for report in self._reports:
            if report.learner_id == learner_id:
                report.has_finished = False

    def average(self, names: Iterable[str], tokens: Mapping[int, int], *, is_final: bool = False) -> dict[str, Tensor]:
        """Average floating-point tensors by the learners' tokens, and take others from the learner with the lowest ID.

        The final average includes only the learners that have finished, if there are any.
        """
        averages = {}
        for name in names:
            reports = [report for report in self._reports if name in report.values]
            if is_final:
                reports = [report for report in reports if report.has_finished] or reports
            reports.sort(key=lambda report: report.learner_id)
            averages[name] = _average({report.learner_id: report.values[name] for report in reports}, tokens)
            for report in reports:
                report.is_averaged = True
        return averages


def _average(held: Mapping[int, Tensor], tokens: Mapping[int, int]) -> Tensor:
    first = next(iter(held.values()))
    if not first.is_floating_point():
        return first
    weights = {learner_id: max(tokens.get(learner_id, 0), 1) for learner_id in held}
    total_weight = sum(weights.values())
    average = torch.zeros_like(first, dtype=torch.float64)
    for learner_id, value in held.items():
        average.add_(value.double(), alpha=weights[learner_id] / total_weight)
    return average.to(first.dtype)
