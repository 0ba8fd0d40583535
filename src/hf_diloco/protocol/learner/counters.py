"""A learner's counts of steps, tokens and examples, and the measurements that it reports."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.damping_obstacle import DampingObstacle
from hf_diloco.protocol.discard_reason import DiscardReason
from hf_diloco.protocol.learner.local_fragment import AppliedVersion, InModel, LocalFragment
from hf_diloco.protocol.learner.step_examples import StepRead, count_examples
from hf_diloco.protocol.pace import StepTimer
from hf_diloco.protocol.saved_work import Work
from hf_diloco.protocol.schedule import Schedule, StepSpec


class StepRate(NamedTuple):
    """What a learner knows about the learning rate of a step."""

    learning_rate: float | None = None  # see `Progress`
    offer: float | None = None  # see `Progress.rate_offer`
    damping_factor: float = 1.0  # The optimizer has really applied this, whatever the schedule asked for.
    damping_obstacle: DampingObstacle | None = None
    mean_rate: float = 1.0  # see learner/optimizer/mean_rate.py


@dataclass
class Counters:
    """The counters of one learner process."""

    steps: int = 0  # completed steps whose token count is known
    tokens: int = 0
    examples: int = 0
    rate_deficit: float = 0.0  # see `Work`
    steps_overwritten: float = 0.0  # mean over the fragments
    tokens_overwritten: float = 0.0
    examples_overwritten: float = 0.0
    discard_reason: DiscardReason = DiscardReason.UNKNOWN  # of the latest of those tokens
    paused_seconds: float = 0.0  # total time that synchronization has blocked training
    loss: float | None = None
    rate: StepRate = field(default_factory=StepRate)  # of the latest step
    timer: StepTimer = field(default_factory=StepTimer)
    newest_outer_step: int = 0  # of the publications received
    num_participants: int = 0  # in the latest one
    has_peers: bool = False  # another learner has taken part in a merge
    _read: StepRead = field(default_factory=StepRead, init=False)
    # With several ranks or on an accelerator, a step is counted later, when its tokens are known.
    _uncounted_examples: list[int] = field(default_factory=list, init=False)
    _uncounted_deficits: list[float] = field(default_factory=list, init=False)
    _last_steps: dict[float, int] = field(default_factory=dict, init=False)  # by mean rate, until they are merged
    _has_divided: bool = field(default=False, init=False)
    _rounded_off_examples: float = field(default=0.0, init=False)

    @property
    def work(self) -> Work:
        """The steps that have been counted, with their tokens and examples."""
        return Work(self.steps, self.tokens, self.examples, self.rate_deficit)

    @property
    def num_ended_steps(self) -> int:
        """The number of steps that the process has taken, including those that are not counted yet."""
        return self.steps + len(self._uncounted_examples)

    def record_read(self, read: StepRead) -> None:
        """Record the data of the step that is about to end."""
        self._read = read

    def end_step(self, schedule: Schedule, step: StepSpec) -> None:
        """Keep the examples and the rate of a step that has followed ``schedule`` until :meth:`count` includes it."""
        self._uncounted_deficits.append(1 - self.rate.damping_factor)
        self._has_divided |= schedule.batch_share != 1
        num_examples = count_examples(self._read, schedule, step, has_divided=self._has_divided)
        num_examples = num_examples / schedule.examples_per_count + self._rounded_off_examples
        self._uncounted_examples.append(round(num_examples))
        self._rounded_off_examples = num_examples - round(num_examples)
        self._read = StepRead()
        self._last_steps[self.rate.mean_rate] = self.num_ended_steps

    def count(self, num_steps: int, num_tokens: int) -> None:
        """Count the oldest steps that have ended, now that their tokens are known."""
        self.steps += num_steps
        self.tokens += num_tokens
        self.examples += sum(self._uncounted_examples[:num_steps])
        self.rate_deficit += sum(self._uncounted_deficits[:num_steps])
        del self._uncounted_examples[:num_steps]
        del self._uncounted_deficits[:num_steps]

    def rate_factor(self, fragment: LocalFragment) -> float:
        """Return the mean damping factor of a fragment's unmerged steps."""
        num_steps = self.steps - fragment.accounted_steps
        deficit = max(self.rate_deficit - fragment.accounted_rate_deficit, 0.0)
        return 1 - deficit / num_steps if num_steps else 1.0

    def mean_rates(self, fragment: LocalFragment) -> list[float]:
        """Return the mean rates of a fragment's unmerged steps, or the latest one if this process has taken none."""
        rates = [rate for rate, step in self._last_steps.items() if step > fragment.accounted_steps]
        return rates or [self.rate.mean_rate]

    def record_publication(self, message: ms.Publication, learner_id: int) -> None:
        """Record what a publication says about the run."""
        self.newest_outer_step = max(self.newest_outer_step, message.version.outer_step)
        self.num_participants = message.num_participants
        self.has_peers = self.has_peers or any(who != learner_id for who, _ in message.merged_updates)

    def record_applied(self, applied: AppliedVersion, fragments: Sequence[LocalFragment]) -> None:
        """Count the steps that an applied version has merged or overwritten."""
        fragment = fragments[applied.fragment_index]
        applied.at_step = self.steps
        fragment.applied = InModel(applied.version, self.steps, applied.keeps_local, applied.rounding)
        if applied.merged is not None:
            fragment.accounted_steps += applied.merged.steps
            fragment.accounted_tokens += applied.merged.tokens
            fragment.accounted_examples += applied.merged.examples
            fragment.accounted_rate_deficit += applied.merged.steps * (1 - applied.merged.rate_factor)
            fragment.asked_at = None
        if applied.discards_progress:
            applied.overwritten_steps = self.steps - fragment.accounted_steps
            self.steps_overwritten += applied.overwritten_steps / len(fragments)
            self.tokens_overwritten += (self.tokens - fragment.accounted_tokens) / len(fragments)
            self.examples_overwritten += (self.examples - fragment.accounted_examples) / len(fragments)
            fragment.accounted_steps = self.steps
            fragment.accounted_tokens = self.tokens
            fragment.accounted_examples = self.examples
            fragment.accounted_rate_deficit = self.rate_deficit
            fragment.asked_at = None
        merged_until = min(one.accounted_steps for one in fragments)
        self._last_steps = {rate: step for rate, step in self._last_steps.items() if step > merged_until}

    def report(self, global_step: int, *, finished: bool) -> ms.Progress:
        """Return a progress message for the syncer."""
        return ms.Progress(
            global_step=global_step,
            steps=self.steps,
            tokens=self.tokens,
            examples=self.examples,
            step_seconds=max(self.timer.step_seconds, 1e-6),
            loss=self.loss,
            learning_rate=self.rate.learning_rate,
            rate_offer=self.rate.offer,
            finished=finished,
            # The syncer learns of a loss from this count, and a small step in one fragment is less than one token.
            tokens_overwritten=math.ceil(round(self.tokens_overwritten, 6)),
            examples_overwritten=round(self.examples_overwritten),
            discard_reason=self.discard_reason,
            paused_seconds=round(self.paused_seconds, 3),
        )

    def metrics(self, fragments: Sequence[LocalFragment], total_steps: int) -> dict[str, float]:
        """Return the metrics to log. ``steps_overwritten`` and ``merged_fraction`` refer to this process only.

        - ``diloco/outer_step``: global step of the newest merge received.
        - ``diloco/staleness``: mean age of the applied fragments in steps. About H/2 or more, as merges are staggered.
        - ``diloco/participants``: number of learners in the newest merge.
        - ``diloco/steps_overwritten``: discarded inner steps, averaged over fragments.
        - ``diloco/merged_fraction``: tokens merged / tokens trained.
        - ``diloco/learning_rate``: largest rate of the latest step, with damping but without the warm-up of a learner
          that joins late. Absent if it is a tensor on a GPU.
        - ``diloco/damping_factor``: factor by which damping has multiplied that rate, or 1.
        """
        held = [fragment.version.outer_step for fragment in fragments if fragment.version is not None]
        accounted = sum(fragment.accounted_tokens for fragment in fragments) / max(len(fragments), 1)
        merged_fraction = (accounted - self.tokens_overwritten) / self.tokens if self.tokens else 0.0
        metrics = {
            "diloco/outer_step": min(self.newest_outer_step, total_steps),  # the last merges come after the end
            "diloco/staleness": self.newest_outer_step - sum(held) / len(held) if held else 0.0,
            "diloco/participants": self.num_participants,
            "diloco/steps_overwritten": self.steps_overwritten,
            "diloco/merged_fraction": merged_fraction,
            "diloco/goodput": merged_fraction,
            "diloco/damping_factor": self.rate.damping_factor,
        }
        if self.rate.learning_rate is not None:
            metrics["diloco/learning_rate"] = self.rate.learning_rate
        return metrics
