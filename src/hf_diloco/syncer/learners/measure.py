"""Measures the progress of a run in the unit of its length."""

from __future__ import annotations

import math

from hf_diloco.protocol.saved_work import Work
from hf_diloco.protocol.schedule import LENGTH_TOLERANCE, Schedule
from hf_diloco.protocol.syncer.ending import RunPhase
from hf_diloco.protocol.syncer.members import Member
from hf_diloco.protocol.syncer.recipe import Recipe
from hf_diloco.protocol.syncer.rounds import Rounds
from hf_diloco.storage.run_length import Unit
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.syncer.data.distribution import Distribution
from hf_diloco.syncer.status.accounting import Ledger

_CATCH_UP_FACTOR = 2  # how much faster than training the progress grows, until it includes the tokens of an outage


class Measure:
    """The share of a run that is done, and how fast it grows.

    Examples and tokens count while they are merged or a connected learner holds them, so lost work is trained again.
    """

    def __init__(
        self, run_spec: RunSpec, rounds: Rounds, ledger: Ledger, data: Distribution, recipe: Recipe | None, now: float
    ) -> None:
        self._recipe = recipe
        self._run_spec = run_spec
        self._rounds = rounds
        self._ledger = ledger
        self._data = data
        self._max_tokens = self._num_tokens(now)  # that count so far

    def share(self, now: float) -> float:
        """Return the share of the run that is done, from 0 to 1."""
        unit, amount = self._run_spec.length
        if unit is Unit.EPOCHS:
            return self._data.progress()
        if unit is Unit.STEPS:
            return min(self._rounds.outer_step / amount, 1.0)
        limit = self._max_tokens if self._rounds.phase is RunPhase.TRAINING else math.inf
        done = min(self._num_tokens(now), limit)
        if unit is Unit.RECIPE_STEPS:
            steps = self._run_spec.recipe_steps_after(done)
            # A syncer that died before its first checkpoint knows only the global step, until a learner reports.
            done = min(self._rounds.outer_step, amount - 1) if steps is None else steps
        return min(done / amount, 1.0)

    def _num_tokens(self, now: float) -> float:
        members = self._rounds.members
        holders = {one.learner_id for one in members.connected() if one.can_help} | members.may_return(now)
        pending = sum(account.tokens_pending for who, account in self._ledger.accounts.items() if who in holders)
        return self._ledger.tokens_merged + pending

    def advance(self, num_tokens: float, now: float) -> None:
        """Count tokens that were trained as part of the run, and with them some that were trained apart from it."""
        if self._run_spec.length.unit.follows_tokens:
            self._max_tokens = min(self._max_tokens + _CATCH_UP_FACTOR * num_tokens, self._num_tokens(now))

    def record_work(self, learner_id: int, work: Work) -> None:
        """Record the steps and tokens of a learner since its last report, which convert tokens to recipe steps."""
        if self._recipe is not None:
            self._run_spec.reported_tokens += work.tokens
            self._run_spec.reported_recipe_steps += work.steps * self._recipe.steps_per_step(learner_id)

    def position(self, working: list[Member], step_seconds: float, now: float, *, is_paused: bool = False) -> Schedule:
        """Return the progress to send to a learner with the given step time. It has none if it can count by itself."""
        position = self._position(working, step_seconds, now, is_paused=is_paused)
        if self._recipe is None:
            return position
        unit, amount = self._run_spec.length
        if unit is Unit.RECIPE_STEPS and not position.progress_per_step:
            position = position._replace(progress_per_step=self._recipe.growth / amount)
        return position._replace(recipe_steps=self._recipe_steps(self._recipe))

    def _recipe_steps(self, recipe: Recipe) -> float:
        unit, amount = self._run_spec.length
        if unit is Unit.EPOCHS:
            return float(self._data.steps_in_batches_of(recipe.batch_size))
        if unit is Unit.TOKENS:  # each change of this estimate costs a message to every learner
            return float(f"{self._run_spec.recipe_steps_after(amount) or 0:.2g}")
        return float(amount) if unit is Unit.RECIPE_STEPS else 0.0

    def _position(self, working: list[Member], step_seconds: float, now: float, *, is_paused: bool) -> Schedule:
        unit = self._run_spec.length.unit
        if unit is Unit.STEPS or (unit is Unit.EPOCHS and self._data.num_readers < 2):
            return Schedule()
        # Until a speed is known, the decay has not begun.
        decay_share = (self._run_spec.decay_share or math.ulp(1)) if self._decay_steps else 0.0
        num_datasets = self._data.num_datasets if unit is Unit.EPOCHS else 0
        position = Schedule(decay_share=decay_share, num_datasets=float(num_datasets))
        if num_datasets == 1:  # each lease has the exact count, so nothing is extrapolated
            return position._replace(progress=self.share(now)) if is_paused else position
        # A schedule by epochs pauses instead of going back, so it must not run ahead after a slow first step.
        max_steps = 1 if unit is Unit.EPOCHS else math.inf
        per_step = sum(self.share_of_step(one) * min(step_seconds / one.step_seconds, max_steps) for one in working)
        return position._replace(progress=self.share(now), progress_per_step=per_step)

    def estimate(self, working: list[Member], now: float) -> None:
        """Update the last step, and the beginning of the final decay, from the current speed of the learners."""
        run_spec = self._run_spec
        if run_spec.length.unit is Unit.STEPS:
            return
        per_second = sum(map(self.share_per_second, working))
        per_step = per_second * self._rounds.members.pace_seconds
        if not per_step:
            return
        share_left = 1 - self.share(now)
        run_spec.estimated_steps = max(self._rounds.outer_step + math.ceil(round(share_left / per_step, 6)), 1)
        decay_share = min(self._decay_steps * per_step, share_left)
        has_begun = share_left <= run_spec.decay_share  # a change would now make the rate jump
        if not has_begun and not math.isclose(decay_share, run_spec.decay_share, rel_tol=LENGTH_TOLERANCE):
            run_spec.decay_share = decay_share

    @property
    def _decay_steps(self) -> int:
        """The global steps of the final decay. That of a recipe covers a number of examples instead."""
        training = self._run_spec.hello.training
        return training.decay_steps if training and self._recipe is None else 0

    def share_per_second(self, member: Member) -> float:
        """Return how fast a learner advances the run."""
        return self.share_of_step(member) / member.step_seconds

    def share_of_step(self, member: Member) -> float:
        """Return how far one step of a learner advances the run, or 0 if that is not known yet."""
        unit, amount = self._run_spec.length
        if unit is Unit.STEPS:
            return 1 / amount
        if unit is Unit.EPOCHS:
            return self._data.share_of_step(member.learner_id) if member.steps else 0.0
        if unit is Unit.RECIPE_STEPS and self._recipe is not None:
            return self._recipe.steps_per_step(member.learner_id) / amount if member.steps else 0.0
        return member.tokens / max(member.steps, 1) / amount
