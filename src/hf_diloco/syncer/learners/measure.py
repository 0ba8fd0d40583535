"""Collects the work of a run for the state machine, and estimates how the run will go on."""

import math

from hf_diloco.protocol.length import CATCH_UP_FACTOR, Count, Unit, WorkDone
from hf_diloco.protocol.recipe_batch import RecipeBatch
from hf_diloco.protocol.saved_work import Work
from hf_diloco.protocol.schedule import Schedule
from hf_diloco.protocol.syncer.ending.stages import RunPhase
from hf_diloco.protocol.syncer.membership.member_states import Connection
from hf_diloco.protocol.syncer.membership.members import Member
from hf_diloco.protocol.syncer.progress.recipe import Recipe
from hf_diloco.protocol.syncer.rounds import Rounds
from hf_diloco.protocol.syncer.view import RoundsView
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.syncer.data.distribution import Distribution
from hf_diloco.syncer.status.accounting import Ledger

_RECIPE_STEPS_TOLERANCE = 0.01  # A loop paces its count by this estimate.


class Measure:
    """Reads the accounts and the data ledger, and passes the result to :meth:`Rounds.record_work`."""

    def __init__(
        self, run_spec: RunSpec, rounds: Rounds, ledger: Ledger, data: Distribution, recipe: Recipe, now: float
    ) -> None:
        self._recipe = recipe
        self._run_spec = run_spec
        self._rounds = rounds
        self._view = RoundsView(rounds)
        self._workload = rounds.workload
        self._ledger = ledger
        self._data = data
        # By learner, how fast it advances the run, and the list of working learners that this was computed for.
        self._speeds: dict[int, float] = {}
        self._working: list[Member] | None = None
        self._estimated_recipe_steps = 0.0  # of a run by tokens
        self.count(now)
        # The work of an earlier syncer counts in full, and the limits grow from there.
        self.advance(Work())

    def count(self, now: float, learner_id: int | None = None) -> None:
        """Count the work of all learners again, or only that of one which has sent a report."""
        done = self._workload.recorded
        learner_ids = list(self._view.members) if learner_id is None else [learner_id]
        if learner_id is None:
            is_over = self._view.phase is not RunPhase.TRAINING
            done = WorkDone(
                tokens=Count(self._ledger.tokens_merged, limit=math.inf if is_over else done.tokens.limit),
                examples=Count(self._ledger.examples_merged, limit=math.inf if is_over else done.examples.limit),
            )
        accounts = [self._ledger.accounts[who] for who in learner_ids if who in self._ledger.accounts]
        self._record(
            WorkDone(
                global_step=self._view.outer_step,
                tokens=done.tokens.with_pending({one.learner_id: one.tokens_pending for one in accounts}),
                examples=done.examples.with_pending({one.learner_id: one.examples_pending for one in accounts}),
                data=self._data.read(self._view, now),
                step_examples={**done.step_examples, **{who: self._step_examples(who) for who in learner_ids}},
            )
        )

    @property
    def num_recipe_steps(self) -> int | None:
        """The steps that the recipe takes, or None if the run counts tokens or its learners' own steps."""
        length, batch = self._run_spec.length, self._run_spec.recipe
        if length.unit is Unit.EPOCHS and not batch.is_provisional:
            return self._data.steps_in_batches_of(batch.size) or None
        return int(length.amount) if length.unit is Unit.RECIPE_STEPS else None

    def _step_examples(self, learner_id: int) -> float:
        if self._run_spec.num_epochs is not None:
            reader = self._data.state.readers.get(learner_id)
            return reader.mean_step_size if reader else 0.0
        return self._recipe.count_per_step(learner_id)

    def advance(self, work: Work) -> None:
        """Count work that was trained as part of the run, and with it some that was trained apart from it."""
        recorded, done = self._workload.recorded, self._workload.done
        tokens = recorded.tokens._replace(limit=_raised_limit(done.tokens, work.tokens))
        examples = recorded.examples._replace(limit=_raised_limit(done.examples, work.examples))
        self._record(recorded._replace(tokens=tokens, examples=examples))

    def _record(self, done: WorkDone) -> None:
        self._rounds.record_work(self._run_spec.length, done, self._run_spec.last_step)

    def position(self, member: Member | None, *, is_paused: bool = False) -> Schedule:
        """Return the progress to send to a learner, or to one that has yet to train. See :meth:`RunLength.position`."""
        length, done = self._workload.length, self._workload.done
        extrapolated = Schedule(
            progress=length.share(done),
            progress_per_step=self._share_during_step(member) if member else 0.0,
        )
        position = length.position(done, extrapolated, is_paused=is_paused)
        if length.unit is Unit.RECIPE_STEPS and not position.progress_per_step:
            position = position._replace(progress_per_step=self._recipe.growth / length.amount)
        return position._replace(recipe_steps=self._recipe_steps(self._run_spec.recipe))

    def _share_during_step(self, member: Member) -> float:
        """Return how far all learners advance the run while one of them takes a step."""
        # A first step may include a compilation, and a schedule over several datasets cannot go back. Neither may
        # make the schedule run ahead, so they count at most one step of each learner.
        is_cautious = member.steps < 2 or len(self._workload.recorded.data.shares_left) > 1
        if not is_cautious:
            return self._share_per_second(member) * member.step_seconds * self._step_time_factor(member)
        return sum(
            self._workload.share_of_step(one) * min(member.step_seconds / one.step_seconds, 1)
            for one in self._view.members.working
        )

    def _share_per_second(self, reporter: Member) -> float:
        """Return the speed of the run. All learners are visited only after a step, a merge or a change of role."""
        if self._working is not self._view.members.working:
            self._working = self._view.members.working
            self._speeds = {one.learner_id: self._speed_of(one) for one in self._working}
        elif reporter.learner_id in self._speeds:
            self._speeds[reporter.learner_id] = self._speed_of(reporter)
        return sum(self._speeds.values())

    def _speed_of(self, member: Member) -> float:
        # A leaving learner takes part in the rounds until its steps are merged, but trains no further steps.
        if member.connection is Connection.LEAVING:
            return 0.0
        return self._workload.share_per_second(member) / self._step_time_factor(member)

    def _step_time_factor(self, member: Member) -> float:
        # The reported step time is a moving average, so it lags when a recipe changes the size of a step. Runs by
        # tokens or epochs need no correction, because they average that size in the same way.
        if self._workload.length.unit is not Unit.RECIPE_STEPS:
            return 1.0
        return self._recipe.step_time_factor(member.learner_id)

    def _recipe_steps(self, batch: RecipeBatch) -> float:
        """Return how many steps the recipe would take for the whole run, or 0 if that is unknown."""
        length, done = self._workload.length, self._workload.recorded
        if length.unit is Unit.EPOCHS:
            return float(self._data.steps_in_batches_of(batch.size))
        if length.unit is Unit.TOKENS and done.tokens.total:
            num_steps = batch.step_after(length.amount * done.examples.total / done.tokens.total)
            # Each change of this estimate costs a message to every learner.
            if not math.isclose(num_steps, self._estimated_recipe_steps, rel_tol=_RECIPE_STEPS_TOLERANCE):
                self._estimated_recipe_steps = float(round(num_steps))
            return self._estimated_recipe_steps
        return float(length.amount) if length.unit is Unit.RECIPE_STEPS else 0.0

    def estimate(self, reporter: Member) -> None:
        """Update the last step from the current speed of the learners."""
        run_spec = self._run_spec
        if self._workload.length.unit is Unit.STEPS:
            return
        per_step = self._share_per_second(reporter) * self._view.members.pace_seconds
        if not per_step:
            return
        share_left = 1 - self._workload.share()
        run_spec.estimated_steps = max(self._view.outer_step + math.ceil(round(share_left / per_step, 6)), 1)
        self._record(self._workload.recorded)


def _raised_limit(count: Count, num_trained: float) -> float:
    """Return the limit after more training. It never exceeds the count, so that it cannot be saved up."""
    return count._replace(limit=count.limit + CATCH_UP_FACTOR * num_trained).total
