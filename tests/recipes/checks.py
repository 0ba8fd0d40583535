"""Compares a finished job with one machine. Each message begins with the kind of problem."""

import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import accumulate
from statistics import mean, median

from hf_diloco.protocol.learner.position import TOLERATED_STEPS
from recipes.best_model import check_selection, last_marks
from recipes.counts import check_counts
from recipes.job import Job, Script, train_alone
from recipes.scenario import PEAK_RATE, Recipe
from recipes.training import Step, read_marks

_EXAMPLES_TOLERANCE = 0.02
_SCALING_TOLERANCE = 0.03
_LOSS_TOLERANCE = 0.05
_WEIGHT_TOLERANCE = 0.15
_NUM_RECENT_STEPS = 4
_MAX_IDLE_STEPS = 3
_LIMIT_TOLERANCE = 0.06
_MAX_STEPS_TO_WARN = 10
_OTHER_BATCH = "recipe's batch"


def count(steps: Iterable[Step]) -> int:
    return sum(len(step.examples) for step in steps)


class Comparison:
    """A job whose processes have all exited, and its script on one machine."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._scenario = job.scenario
        self._recipe = job.recipe_that_counts()
        self._alone = train_alone(self._recipe)
        self._totals = [0, *accumulate(len(step.examples) for step in job.steps)]
        self._marks = last_marks(job) if self._recipe.best_after else read_marks(job.directory.model)
        self._merged = [job.steps[mark] for mark in sorted(set.intersection(*self._marks))]
        self._partly_merged = [job.steps[mark] for mark in sorted(set.union(*self._marks))]
        self._finishers = [
            script.attempt for script in job.scripts if script.exit_code == 0 and not script.is_interrupted
        ]
        self._num_expected = count(self._alone.steps)
        step_of_each = sum(machine.recipe.step_size for machine in self._scenario.machines)
        self._tolerance = max(_EXAMPLES_TOLERANCE * self._num_expected, step_of_each)
        if self._scenario.event == "lost_run":
            # A checkpoint also holds the steps that other learners delivered after it had last heard of the position.
            self._tolerance += step_of_each

    def __str__(self) -> str:
        return f"{count(self._merged)} of {self._num_expected} examples"

    def problems(self) -> Iterator[str]:
        yield from self._check_examples()
        yield from self._check_warnings()
        yield from self._check_single_learner()
        yield from self._check_own_rates() if self._recipe.rate_source == "own count" else self._check_rates()
        yield from self._check_rate_warning()
        yield from check_counts(self._job, self._num_expected)
        yield from self._check_curriculum()
        yield from self._check_batch()
        yield from self._check_status()
        yield from self._check_losses()
        yield from self._check_each_loss()
        yield from self._check_saves()
        yield from self._check_time()

    def _check_examples(self) -> Iterator[str]:
        if count(self._partly_merged) < self._num_expected - self._tolerance:
            remaining = [script for script in self._job.scripts if script.attempt in self._finishers]
            is_announced = self._job.syncers[-1].has_said("of the planned training is missing")
            if not (is_announced and _have_too_few_steps(self._job, remaining)):
                yield f"too few examples: the model has {self}"
            else:
                yield from self._check_shortfall(remaining)
        elif count(self._merged) > self._num_expected + self._tolerance:
            yield f"too many examples: the model has {self}"
        elif self._scenario.event != "lost_run":
            yield from self._check_coverage()

    def _check_shortfall(self, remaining: list[Script]) -> Iterator[str]:
        """Check that loops which have run out of steps took all of them, and that the model has their examples."""
        for script in remaining:
            attempt = script.attempt
            num_allowed = count(train_alone(attempt.recipe).steps)
            num_merged = count(step for step in self._partly_merged if step.attempt.machine is attempt.machine)
            if num_merged < num_allowed - self._tolerance:
                yield f"too few examples: the steps of {script.process.name} allow {num_allowed}, not {num_merged}"

    def _check_coverage(self) -> Iterator[str]:
        """Check which examples were trained. A learner's checkpoint only knows how many, so a lost run is exempt."""
        if self._recipe.num_epochs:
            missing = _examples(self._alone.steps) - _examples(self._partly_merged)
            # A loop that accumulates by hand may not take a step for the last batches of a pass.
            if missing.total() > (self._tolerance if self._recipe.shape == "by hand" else 0):
                yield f"other examples: the model lacks {missing.total()} of those that one machine trains"
        else:
            num_distinct, num_alone = len(_examples(self._partly_merged)), len(_examples(self._alone.steps))
            if num_distinct < num_alone - self._tolerance:
                yield f"other examples: the model has {num_distinct} distinct ones instead of {num_alone}"

    def _check_warnings(self) -> Iterator[str]:
        """Check that both terminals mention a batch that is not the recipe's, and only such a batch."""
        for script in self._job.scripts:
            differs = script.attempt.recipe.step_size != self._recipe.step_size
            # While another script is still searching for its batch, that one may briefly be the recipe's.
            if self._recipe.finds_batch_size and not differs:
                continue
            # The batch of a machine that leaves before its first step was the recipe's until then, as the others hear.
            if script.has_warned("began with a recipe's batch") and not differs:
                continue
            if len(script.attempt.steps) > _MAX_STEPS_TO_WARN and differs != script.has_warned(_OTHER_BATCH):
                yield f"warning: {script.process.name} {'does not warn' if differs else 'warns'} of its batch"
            elif script.has_warned(_OTHER_BATCH) and not any(one.has_warned("recipe") for one in self._job.syncers):
                yield f"warning: the syncer does not warn of the batch of {script.process.name}"

    def _check_single_learner(self) -> Iterator[str]:
        if len(self._job.scripts) == 1 and self._scenario.event == "none":
            rates = [step.applied_rate for step in self._merged]
            if rates != [step.applied_rate for step in self._alone.steps]:
                yield "single learner: its steps or their rates differ from those of plain training"
            if [step.stage for step in self._merged] != [step.stage for step in self._alone.steps]:
                yield "single learner: its curriculum differs from that of plain training"

    def _check_rates(self) -> Iterator[str]:
        """Check that each merged step has a rate that one machine has at about the same point of the data."""
        recipes = {self._recipe_of_schedule(step) for step in self._merged}
        schedules = {recipe: self._rates_by_position(recipe) for recipe in sorted(recipes, key=str)}
        slack = self._tolerance + self._recipe.step_size
        for step in self._merged:
            # It takes a step to see whether such a loop advances its scheduler.
            if self._recipe.shape == "by hand" and step in step.attempt.steps[:1]:
                continue
            first, last = self._possible_positions(step)
            schedule = schedules[self._recipe_of_schedule(step)]
            near = [rate for start, rate in schedule if first - slack <= start <= last + slack]
            if not min(near) - 1e-12 <= step.scheduled_rate <= max(near) + 1e-12:
                yield (
                    f"rate: {step.attempt.directory.name} has {step.scheduled_rate:.3g} at {step.ended_at:.1f} s, "
                    f"after {first} to {last} examples, where one machine has {min(near):.3g} to {max(near):.3g}"
                )
                return

    def _check_own_rates(self) -> Iterator[str]:
        """Check that a process without a checkpoint does not return to a rate that all earlier ones had left behind."""
        # These events begin a new stage, whose script may have another schedule.
        if self._scenario.event in ("branch", "lost_run"):
            return
        for script in self._job.scripts:
            earlier = [
                [step.scheduled_rate for step in other.attempt.steps if step.ended_at < script.started_at]
                for other in self._job.scripts
            ]
            # The report of a last step may be missing, and a fall only counts from the third step on.
            reached = [rates[-2] for rates in earlier if len(rates) > 3 and rates[-2] < rates[-3]]
            if script.attempt.has_resumed or not reached or len(reached) < sum(map(bool, earlier)):
                continue
            rate = max((step.applied_rate / step.rate_factor for step in script.attempt.steps), default=0)
            if rate > (1 + _LIMIT_TOLERANCE) * max(reached):
                yield f"rate: {script.process.name} returns to {rate:.3g}, after the run had reached {max(reached):.3g}"

    def _check_rate_warning(self) -> Iterator[str]:
        is_due = self._recipe.rate_source == "own count"
        for script in self._job.scripts:
            if len(script.attempt.steps) > _MAX_STEPS_TO_WARN and script.has_warned("without a scheduler") != is_due:
                yield f"warning: {script.process.name} {'does not warn' if is_due else 'warns'} of its learning rate"

    def _check_curriculum(self) -> Iterator[str]:
        """Check that each merged step has a stage that one machine has at about the same point of the data."""
        slack = self._tolerance + self._recipe.step_size
        for step in self._merged:
            if (stage := step.stage) is None:
                continue
            first, last = self._possible_positions(step)
            lowest, highest = (first - slack) / self._num_expected, (last + slack) / self._num_expected
            name = step.attempt.directory.name
            where = f"at {step.ended_at:.1f} s, where one machine is at {lowest:.0%} to {highest:.0%}"
            # A script with another batch has another number of steps in its epochs.
            has_same_steps = self._recipe.max_steps or step.attempt.recipe.step_size == self._recipe.step_size
            if has_same_steps and not lowest <= stage.recipe_step / len(self._alone.steps) <= highest:
                yield f"curriculum: {name} has recipe step {stage.recipe_step} {where}"
                return
            # A new process may take its first step before its count jumps.
            lag = math.inf if step is step.attempt.steps[0] else TOLERATED_STEPS / len(self._alone.steps)
            if not lowest - lag <= stage.share <= highest:
                yield f"curriculum: {name} is at {stage.share:.0%} of max_steps {where}"
                return

    def _recipe_of_schedule(self, step: Step) -> Recipe:
        """Return the script whose rates a step follows. The warm-up of a loop keeps its share of that loop's epochs."""
        return step.attempt.recipe if self._recipe.num_epochs and self._recipe.shape != "trainer" else self._recipe

    def _rates_by_position(self, recipe: Recipe) -> list[tuple[int, float]]:
        alone = self._alone if recipe == self._recipe else train_alone(recipe)
        starts = [0, *accumulate(len(step.examples) for step in alone.steps)]
        rates = [step.scheduled_rate for step in alone.steps]
        rates.append(0.0 if recipe.schedule in ("linear", "cosine") else PEAK_RATE)
        return list(zip(starts, rates, strict=True))

    def _possible_positions(self, step: Step) -> tuple[int, int]:
        """Return the fewest and the most examples that a learner may take to precede its step.

        It never waits, so it only knows the position from the start of its previous step, and extrapolates from its
        recent steps. It cannot know that examples will be lost, or that another machine has just left.
        """
        recent = [own for own in step.attempt.steps if own.ended_at < step.ended_at][-_NUM_RECENT_STEPS:] or [step]
        informed_at = recent[-1].began_at
        # A report that it sent before the syncer restarted got no answer.
        was_unanswered = informed_at < self._job.syncers[-1].started_at < step.began_at
        answered_at = recent[-2:][0].began_at if was_unanswered else informed_at
        merged = [other for other in self._merged if other.ended_at <= answered_at]
        first = min(count(merged), self._num_expected)
        per_step = max(self._trained_until(own.ended_at) - self._trained_until(own.began_at) for own in recent)
        extrapolated = self._trained_until(informed_at) + 2 * per_step
        return first, max(self._trained_until(step.ended_at), extrapolated) - len(step.examples)

    def _trained_until(self, seconds: float) -> int:
        return self._totals[bisect_right(self._job.steps, seconds, key=lambda step: step.ended_at)]

    def _check_batch(self) -> Iterator[str]:
        """Check that the optimizer is not scaled for a larger batch if even the slowest machine can take its share."""
        machines = self._scenario.machines
        if any(machine.recipe != self._recipe for machine in machines):
            return
        speeds = [1 / machine.example_seconds for machine in machines]
        if self._recipe.num_parts * min(speeds) >= sum(speeds):
            factor = median(step.applied_rate / step.scheduled_rate for step in self._merged if step.scheduled_rate)
            if factor > 1 + _SCALING_TOLERANCE:
                yield f"batch: it could be divided, but the rate is multiplied by {factor:.3g}"

    def _check_status(self) -> Iterator[str]:
        status = self._job.directory.load_status()
        found = status.recipe_total_steps, status.recipe_batch_size
        if not self._recipe.token_budget and found != (len(self._alone.steps), self._recipe.step_size):
            yield f"status: the recipe has {found[0]} steps of {found[1]} examples"

    def _check_losses(self) -> Iterator[str]:
        # Such a loop gives the short steps at the end of its data less weight by itself.
        if self._recipe.shape == "by hand":
            return
        for attempt in self._finishers:
            # An auxiliary term has another weight on one machine too if the accumulation differs.
            if attempt.recipe.accumulation != self._recipe.accumulation or len(attempt.steps) < 20:
                continue
            if self._alone.logged_losses:
                loss, expected = mean(attempt.logged_losses), mean(self._alone.logged_losses)
                if not math.isclose(loss, expected, rel_tol=_LOSS_TOLERANCE):
                    yield f"loss: {attempt.directory.name} logs {loss:.3g} instead of {expected:.3g}"
            for index, term in enumerate(["main", "auxiliary"]):
                weight = mean(step.gradients[index] for step in attempt.steps)
                expected = mean(step.gradients[index] for step in self._alone.steps)
                if not math.isclose(weight, expected, rel_tol=_WEIGHT_TOLERANCE):
                    yield f"loss: the {term} term weighs {weight:.3g} on {attempt.directory.name}, not {expected:.3g}"

    def _check_each_loss(self) -> Iterator[str]:
        """Check that neither the lengths of the examples nor a restart show in a Trainer's log."""
        if self._recipe.shape != "trainer" or self._recipe.loss == "auxiliary":
            return
        expected = mean(self._alone.logged_losses)
        for attempt in self._finishers:
            if wrong := [loss for loss in attempt.logged_losses if not math.isclose(loss, expected, rel_tol=1e-3)]:
                yield f"loss: {attempt.directory.name} once logs {wrong[0]:.3g} instead of {expected:.3g}"

    def _check_saves(self) -> Iterator[str]:
        savers = [attempt for attempt in self._finishers if (attempt.directory / "final").exists()]
        is_undisturbed = self._scenario.event in ("none", "syncer_crash", "failed_attempt")
        if is_undisturbed and not savers:
            yield "save: no script saves its model"
        for script in self._job.scripts:
            if script.attempt in self._finishers and script.attempt not in savers:
                yield f"save: {script.process.name} ends without saving its model"
            saves_last = script.attempt in savers and not self._recipe.best_after
            if saves_last and read_marks(script.attempt.directory / "final") != self._marks:
                yield f"save: the model of {script.process.name} is not the final one"
        if self._recipe.best_after:
            yield from check_selection(self._job, savers)
        # A script that starts again without a checkpoint has more steps left than the run.
        if is_undisturbed and self._finishers:
            num_idle = min(attempt.num_idle_steps for attempt in self._finishers)
            if num_idle > _MAX_IDLE_STEPS:
                yield f"idle steps: every script ends with at least {num_idle}, which erase a moving average"

    def _check_time(self) -> Iterator[str]:
        """Check that the other machines do not delay one that trains from the start to the end."""
        if self._scenario.event not in ("none", "late_join", "departure"):
            return
        machines = self._scenario.machines
        steady = machines if self._scenario.event == "none" else machines[:-1]
        alone_seconds = min(one.delay_seconds + self._num_expected * one.example_seconds for one in steady)
        slowest_step_seconds = max(one.recipe.step_size * one.example_seconds for one in machines)
        seconds = self._merged[-1].ended_at - self._job.began_at
        if seconds > 1.05 * alone_seconds + slowest_step_seconds:
            yield f"time: the job trains for {seconds:.0f} s, and one of its machines alone for {alone_seconds:.0f} s"


def check_exits(job: Job) -> Iterator[str]:
    """Check that all processes have ended as they do on one machine, and that there is a model."""
    syncer = job.syncers[-1]
    # `check_selection` confirms that no script which has finished could have uploaded that model.
    lacks_best = syncer.exit_code is not None and job.directory.load_status().missing_best
    if (syncer.exit_code or 0) != (78 if lacks_best else 0):
        yield f"exit code: {syncer.exit_code} from the syncer, after {syncer.terminal[-1:]}"
    for script in job.scripts:
        has_wrong_batch = script.attempt.recipe != script.attempt.machine.recipe
        is_too_late = script.started_at > syncer.exited_at
        if script.exit_code not in (None, int(has_wrong_batch or is_too_late)):
            yield f"exit code: {script.exit_code} from {script.process.name}, after {script.process.output[-1:]}"
    waiting = [script for script in job.scripts if script.process.is_alive]
    if job.running and not _have_too_few_steps(job, waiting):
        names = ", ".join(program.process.name for program in job.running)
        yield f"end: nothing trains after {count(job.steps)} examples, but these still wait: {names}"
    elif not job.running and not job.directory.model.exists():
        yield "end: the syncer has saved no model"


def _have_too_few_steps(job: Job, remaining: list[Script]) -> bool:
    """Return whether only loops with a smaller batch than the recipe's remain, and they have said what is missing."""
    if not (remaining and job.steps):
        return False
    are_smaller = all(script.attempt.recipe.step_size < job.recipe_that_counts().step_size for script in remaining)
    return are_smaller and all(script.has_warned("ran out of") for script in remaining)


def _examples(steps: Iterable[Step]) -> Counter[int]:
    return Counter(example for step in steps for example in step.examples)
