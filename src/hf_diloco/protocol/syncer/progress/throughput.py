"""Measures how much work each learner does, and how much they do together."""

import statistics
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

from hf_diloco.protocol.messages import Progress
from hf_diloco.protocol.syncer.progress.step_cost import StepCost

_NUM_SAMPLES = 16
# A step that takes this many times as long as usual includes a pause, such as an evaluation.
_PAUSE_FACTOR = 4
# A learner below this share of the mean speed hardly enlarges the combined batch.
_MIN_SPEED = 0.25


class _Sample(NamedTuple):
    num_steps: int
    num_tokens: int
    num_examples: int
    seconds: float

    @property
    def step_seconds(self) -> float:
        return self.seconds / self.num_steps


class Throughput:
    """A learner's tokens per second over its latest reports, without its pauses.

    Tokens and time come from the same steps, so a change of the batch affects the rate only through the fixed cost.
    """

    def __init__(self) -> None:
        self.tokens_per_second: float | None = None
        self.examples_per_second = 0.0
        self.steps_per_second = 0.0
        self._cost = StepCost()
        self._previous: Progress | None = None
        self._samples: deque[_Sample] = deque(maxlen=_NUM_SAMPLES)

    @property
    def is_settled(self) -> bool:
        """Whether so many steps are measured that a few slow ones at the start do not matter."""
        return len(self._samples) == _NUM_SAMPLES

    def examples_per_second_with(self, step_examples: float) -> float:
        """Return the speed that the learner would have in steps of another size, or 0 if it is not measured yet."""
        if not self.examples_per_second:
            return 0.0
        measured_examples = self.examples_per_second / self.steps_per_second
        return self.examples_per_second * self._cost.speedup(measured_examples, step_examples)

    def record(self, report: Progress) -> None:
        """Record a report that has more steps than the previous one."""
        previous, self._previous = self._previous, report
        if previous is None:
            return
        num_steps = report.steps - previous.steps
        seconds = num_steps * report.step_seconds
        if report.stamp is not None and previous.stamp is not None:
            seconds = report.stamp.sent_at - previous.stamp.sent_at
        if seconds <= 0 or report.tokens <= previous.tokens:
            return
        num_examples = report.examples - previous.examples
        self._samples.append(_Sample(num_steps, report.tokens - previous.tokens, num_examples, seconds))
        self._cost.record(num_examples / num_steps, seconds / num_steps)
        max_seconds = _PAUSE_FACTOR * statistics.median_low(sample.step_seconds for sample in self._samples)
        usual = [sample for sample in self._samples if sample.step_seconds <= max_seconds]
        total_seconds = sum(sample.seconds for sample in usual)
        self.tokens_per_second = sum(sample.num_tokens for sample in usual) / total_seconds
        self.examples_per_second = sum(sample.num_examples for sample in usual) / total_seconds
        self.steps_per_second = sum(sample.num_steps for sample in usual) / total_seconds


@dataclass(frozen=True)
class CombinedWork:
    """The work of learners that train at the same time. ``rates`` holds the tokens per second of each, by its id."""

    rates: Mapping[int, float] = field(default_factory=dict)

    @classmethod
    def of(cls, rates: Mapping[int, float]) -> CombinedWork:
        """Combine measured rates. A learner with a rate of 0 has yet to report a step, and counts as average."""
        mean = statistics.fmean([rate for rate in rates.values() if rate > 0] or [1.0])
        return cls({learner_id: rate if rate > 0 else mean for learner_id, rate in rates.items()})

    @cached_property
    def num_learners(self) -> int:
        """The M of the outer step, the weight decay and the clipping. It is at least 1."""
        if not self.rates:
            return 1
        min_rate = _MIN_SPEED * statistics.fmean(self.rates.values())
        return sum(rate >= min_rate for rate in self.rates.values())

    @cached_property
    def num_equals(self) -> int:
        """The number of equal learners whose mean has as little noise. Slow learners add less than their number."""
        squares = sum(rate * rate for rate in self.rates.values())
        return round(sum(self.rates.values()) ** 2 / squares) if squares else 1
