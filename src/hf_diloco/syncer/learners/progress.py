"""Shares the progress of a run with its learners, whose schedules and last steps follow from it."""

import math
from collections import deque
from collections.abc import Iterable
from dataclasses import replace

from hf_diloco import timebase as time
from hf_diloco.links.base import SyncerLinks
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.length import Unit
from hf_diloco.protocol.saved_work import Work
from hf_diloco.protocol.schedule import LENGTH_TOLERANCE, Schedule, StepSpec
from hf_diloco.protocol.syncer.ending.stages import RunPhase
from hf_diloco.protocol.syncer.membership.member_states import FINISHED, Activity, Connection, Instruction
from hf_diloco.protocol.syncer.membership.members import Member
from hf_diloco.protocol.syncer.progress.recipe import Recipe
from hf_diloco.protocol.syncer.progress.schedules import Schedules
from hf_diloco.protocol.syncer.rounds import Action, Rounds
from hf_diloco.protocol.syncer.view import RoundsView
from hf_diloco.storage import events
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.storage.tape import Tape
from hf_diloco.syncer.data.distribution import Distribution
from hf_diloco.syncer.learners.admission import Admission, stretch_of
from hf_diloco.syncer.learners.batch_choice import BatchChoice
from hf_diloco.syncer.learners.measure import Measure
from hf_diloco.syncer.status.accounting import Ledger

_MAX_SETTING_WARNINGS = 4
_MAX_WARNINGS = 1000
_MAX_UNSCALED_GROWTH = 1.5


class SharedProgress:
    """Keeps the learners on the run's schedule.

    A learner has trained *apart* from the run if the others continued or were stopped while it was cut off. Its clock
    is then set back to that of the run, and its tokens enter the progress gradually. If all were cut off together, as
    when the syncer dies, the run continues from where they have got.
    """

    def __init__(
        self,
        run_spec: RunSpec,
        rounds: Rounds,
        ledger: Ledger,
        data: Distribution,
        links: SyncerLinks,
        tape: Tape,
        missed_stop: Iterable[int] = (),
    ) -> None:
        self._run_spec = run_spec
        self._rounds = rounds
        self._view = RoundsView(rounds)
        self._ledger = ledger
        self._data = data
        self._links = links
        self._tape = tape
        config = run_spec.config
        self.recipe = Recipe(config, rounds.members, run_spec.recipe)
        self._batch = BatchChoice(run_spec, self.recipe, ledger, tape, self._warn)
        self._schedules = Schedules(config, rounds.members, self.recipe, rounds.damper)
        self.rate_limit = self._schedules.rate_limit
        self.unfrozen_names: tuple[str, ...] = ()
        self.measure = Measure(run_spec, rounds, ledger, data, self.recipe, time.monotonic())
        self._differences: deque[str] = deque(maxlen=_MAX_SETTING_WARNINGS)
        self._missed_stop = set(missed_stop)
        self._reviewed_at = -math.inf  # the last report of training
        self._had_ended = rounds.phase is not RunPhase.TRAINING  # under an earlier syncer
        self._apart: set[int] = set()  # before their current connection
        self._reported: dict[int, Work] = {}  # on the current connection
        self._ended_early: set[int] = set()  # learners that the user has been told about
        self._unscaled: dict[int, str] = {}  # the optimizers that cannot follow the batch, by learner
        self._warned: deque[tuple[str, str]] = deque(maxlen=_MAX_WARNINGS)  # with the process, which may reconnect

    @property
    def setting_warnings(self) -> list[str]:
        """The warnings about the learners' settings that the summary repeats."""
        return list(filter(None, (*self._differences, self._batch.disagreement)))

    def join(self, learner_id: int, hello: ms.Hello, admission: Admission, run_key: str) -> None:
        """Send an admitted learner its schedule, and tell both terminals how its settings differ from the run's."""
        now = time.monotonic()
        self._differences += [text for text in admission.warnings if text not in self._differences]
        warnings = []
        first = self._run_spec.hello
        # A process that continues the first one's checkpoint has the same id, but has resumed at a later step.
        is_first = hello.incarnation == first.incarnation and hello.resumed_at == first.resumed_at
        if is_first and hello.resumed_at and self._run_spec.config.total_tokens:
            warnings.append(
                f"The run begins from a checkpoint of step {hello.resumed_at:,}, but --total-tokens counts from 0, so "
                "the learning rate schedule starts again. To continue it, start a new run without --total-tokens."
            )
        if hello.training is not None and not hello.step.is_scalable:
            self._unscaled[learner_id] = hello.training.optimizer
        for warning in (*warnings, *admission.warnings):
            self._warn(learner_id, warning)
        for advice in admission.advice:
            self._warn(learner_id, advice, is_advice=True)
        self._batch.join(learner_id, hello.step)
        if hello.schedule is not None:
            schedule, at_step = hello.schedule
            self._tape.record(events.Scheduled(learner_id=learner_id, schedule=schedule, at_step=at_step))
        adaptation = admission.adaptation._replace(stretch=stretch_of(self._run_spec, hello))
        self.recipe.join(learner_id, hello.step, hello.schedule[0] if hello.schedule else None)
        self.measure.count(now)
        position = self.measure.position(None)
        saved = hello.saved_work if hello.continues_checkpoint else None
        were_all_cut_off = not self._has_run_gone_on_without(learner_id, now)
        if saved is not None and saved.run_key == run_key and were_all_cut_off and saved.progress > position.progress:
            position = position._replace(progress=saved.progress).with_step_left()
        self._send(learner_id, self._schedules.join(learner_id, hello, adaptation, position))
        self._check_apart(learner_id, hello, now)

    def _warn(self, learner_id: int, warning: str, *, is_advice: bool = False) -> None:
        """Show a warning in the terminals of the syncer and of a learner, once for each of its processes."""
        process = self._ledger.account(learner_id).incarnation
        if (process, warning) not in self._warned:
            self._warned.append((process, warning))
            self._tape.warn(warning, [learner_id])
            self._links.send([learner_id], ms.Notice(text=warning, is_advice=is_advice))

    def _has_run_gone_on_without(self, learner_id: int, now: float) -> bool:
        others = [one for one in self._view.members.working if one.steps and one.learner_id != learner_id]
        have_continued = any(now > other.linked_at + self._run_spec.config.link_timeout_seconds for other in others)
        return have_continued or learner_id in self._missed_stop

    def _check_apart(self, learner_id: int, hello: ms.Hello, now: float) -> None:
        config, members = self._run_spec.config, self._view.members
        self._reported.pop(learner_id, None)
        if not (hello.global_step or hello.continues_checkpoint):
            self._reported[learner_id] = Work()
        own_step = (
            hello.saved_work.global_step if hello.saved_work and hello.continues_checkpoint else hello.global_step
        )
        if not own_step or not self._has_run_gone_on_without(learner_id, now):
            return
        self._apart.add(learner_id)
        # With a quorum above 1, the fastest learners are always ahead of the outer step.
        run_step = max([self._view.outer_step, *(member.global_step for member in members.values())])
        if self._run_spec.length.unit is Unit.STEPS and own_step > run_step + config.sync_every:
            self._schedules.set_back(learner_id, own_step - run_step)
            self._tape.warn(
                f"Learner {learner_id} trained to step {own_step:,} while it was cut off from the run, which continues "
                f"from step {run_step:,}.",
                [learner_id],
            )

    def on_run_clock[Report: (ms.Hello, ms.Progress)](self, learner_id: int, message: Report) -> Report:
        """Return a message with the run's step in place of that of a learner which has yet to set its clock back."""
        if self._schedules.is_ahead(learner_id):
            return replace(message, global_step=min(message.global_step, self._view.outer_step))
        return message

    def missed_stop(self) -> list[int]:
        """Return the learners that may train on by themselves, although the others have been stopped."""
        members = self._view.members
        expected = {who for who, member in members.items() if member.connection is not Connection.LEFT}
        stopped = {who for who in expected if self._ledger.account(who).has_ended}
        if members.suspended_until is not None and stopped:
            return sorted(expected - stopped)
        return sorted(self._missed_stop & expected)

    def begin_stage(self, learner_id: int, hello: ms.Hello, run_key: str) -> None:
        """Take the schedule and the traits of the first learner to connect with a new run key.

        A rollback, a branch and another length each change that key. If the learner has kept running, nothing changes.
        """
        if hello.training is None or not self._run_spec.awaits_stage(run_key):
            return
        first = self._run_spec.hello
        shared = first.training or hello.training
        spec, traits = shared, first.traits
        if not hello.global_step:
            spec = hello.training._replace(
                peak_rates=shared.peak_rates, weight_decays=shared.weight_decays, script_rate=shared.script_rate
            )
            # A script that resumes may have loaded its model from the checkpoint, which other learners lack.
            kept = ("library", "loading") if hello.resumed_at else ("library",)
            own = [trait for trait in hello.traits if trait.kind not in kept]
            traits = (*(trait for trait in first.traits if trait.kind in kept), *own)
        new_traits = traits if set(traits) != set(first.traits) else ()
        event = events.Training(learner_id=learner_id, spec=spec, run_key=run_key, traits=new_traits)
        self._tape.record(event)
        self._run_spec.set_training(event)
        self.rate_limit.reset()

    def forget(self, learner_id: int) -> None:
        """Forget a learner that has disconnected."""
        self._schedules.forget(learner_id)
        self.recipe.forget(learner_id)
        self._batch.forget(learner_id)
        self._unscaled.pop(learner_id, None)
        self._ended_early.discard(learner_id)
        self._apart.discard(learner_id)

    def record_unfrozen(self, message: ms.Unfrozen) -> None:
        """Remember the parameters that any script has unfrozen, for the processes that join later."""
        reported = {*self.unfrozen_names, *message.names} if message.names else set()
        names = tuple(name for name, _ in self._run_spec.hello.shapes if name in reported)
        if names != self.unfrozen_names:
            self.unfrozen_names = names
            self._tape.record(events.Unfrozen(names=names))

    def acknowledge(self, learner_id: int, message: ms.ScheduleApplied) -> None:
        """Record the schedule that a learner now follows."""
        self._tape.record(events.Scheduled(learner_id=learner_id, schedule=message.schedule, at_step=message.at_step))
        self._schedules.acknowledge(learner_id, message)
        self.recipe.acknowledge(learner_id, message.schedule)
        member = self._view.members[learner_id]
        if member.activity in FINISHED:  # no later report would set its clock back
            self._send(learner_id, self._schedules.review(learner_id, Schedule(), time.monotonic()))
        elif member.steps == 2 and self._view.phase is RunPhase.TRAINING:
            # Its second report, which tells its speed, arrived while the cautious schedule was still in flight.
            self._send(learner_id, self._schedules.review(learner_id, self.measure.position(member), time.monotonic()))

    def review(self, learner_id: int, report: ms.Progress) -> list[Action]:
        """Update the progress and the schedules after a learner's report, and return the actions that follow."""
        if self._view.phase is not RunPhase.TRAINING:
            return []
        now = time.monotonic()
        member = self._view.members[learner_id]
        self._reviewed_at = now
        self.rate_limit.record(learner_id, report.rate_offer)
        if report.step is not None and report.steps:
            self._observe(learner_id, report.step)
        self._count(learner_id, Work(report.steps, report.tokens, report.examples))
        self.recipe.record_steps(learner_id, report.steps)
        self.recipe.review(self._view.outer_step)
        if advice := self._batch.take_growth_advice():
            self._warn(*advice, is_advice=True)
        self._advise_on_optimizer(learner_id)
        self.measure.estimate(member)
        position = self.measure.position(member)
        is_waiting = report.expects_end
        if is_waiting and self._view.needs_trial_step(member, now):
            position = position.with_step_left()
        actions = self._rounds.instruct(learner_id, now, is_waiting=is_waiting, has_step_left=position.has_step_left)
        if not (is_waiting and member.instruction is Instruction.STOP):
            self._send(learner_id, self._schedules.review(learner_id, position, now, is_waiting=is_waiting))
        self._announce(now)
        self._warn_of_early_end(member)
        return actions

    def _advise_on_optimizer(self, learner_id: int) -> None:
        """Say once that an optimizer keeps its settings, if the combined batch is far from the recipe's."""
        growth = self.recipe.growth
        if learner_id in self._unscaled and max(growth, 1 / growth) > _MAX_UNSCALED_GROWTH:
            advice = (
                f"The combined batch is {growth:.2g} times the recipe's. Plain Adam, AdamW and Muon are scaled to make "
                f"up for that, but the optimizer of learner {learner_id} ({self._unscaled.pop(learner_id)}) keeps its "
                "settings. To adjust its rate, resume the run with --lr-scale."
            )
            self._warn(learner_id, advice, is_advice=True)

    def _observe(self, learner_id: int, step: StepSpec) -> None:
        """Follow the step that a learner takes."""
        first = self._run_spec.hello
        if learner_id == self._run_spec.learner_id and step.num_by_hand and not first.step.num_by_hand:
            self._run_spec.hello = replace(first, step=first.step._replace(num_by_hand=step.num_by_hand))
        self._batch.record_step(learner_id, step)
        self.recipe.observe(learner_id, step)

    def take_data_report(self, learner_id: int, report: ms.DataReport) -> ms.DataReport:
        """Pass a report to the data distribution, which leases no more than the learner can deliver in time."""
        member, now = self._view.members[learner_id], time.monotonic()
        max_steps = math.inf
        if isinstance(report, ms.DataRequest) and self._run_spec.length.unit is Unit.EPOCHS:
            max_steps = self._view.steps_left(member, now)
        if isinstance(report, ms.DataRequest) and report.fails_on_parts is not None:
            self._batch.record_part_failure(learner_id, fails_on_parts=report.fails_on_parts)
        report = self._data.take(learner_id, report, self._view, now, max_steps)
        self.measure.count(now, learner_id)
        self._announce(now)
        return report

    def _count(self, learner_id: int, trained: Work) -> None:
        previous = self._reported.get(learner_id)
        if previous is not None:
            self.measure.advance(trained.since(previous))
        elif learner_id not in self._apart:
            self.measure.advance(trained)
        self._reported[learner_id] = trained
        if not self._schedules.is_ahead(learner_id):
            self._missed_stop.discard(learner_id)

    def _announce(self, now: float) -> None:
        """Send the progress to the learners that take no steps, because they evaluate, join or wait for data."""
        for member in self._schedules.take_paused(self._view.share_done, now):
            is_paused = member.steps > 0 and member.activity is Activity.ACTIVE  # the others get a lease first
            position = self.measure.position(member if member.steps else None, is_paused=is_paused)
            merged_at = max(version.outer_step for version in self._view.current) if member.steps else 0
            if position.progress or merged_at:
                self._send(member.learner_id, self._schedules.announce(member, position, merged_at))

    def announce_last_epoch(self, learner_id: int) -> None:
        """Tell a slow learner that is about to be stopped which epoch the run has reached, for its last callbacks.

        It otherwise learns that only with the data for a further step. The schedule of a run by epochs has it anyway.
        """
        num_read = self._data.unseen_position(learner_id)
        if num_read is None or self._run_spec.length.unit is Unit.EPOCHS:
            return
        member = self._view.members[learner_id]
        self._schedules.set_num_read(learner_id, num_read)
        position = self.measure.position(member if member.steps else None)
        self._send(learner_id, self._schedules.announce(member, position, merged_at=0))

    def end(self, checkpoint_step: int) -> None:
        """Replace the estimated last step of a run that has trained its tokens or epochs with the actual one.

        The final merges are numbered after the last step. If the latest checkpoint already has their number, the run
        ends there, because the final checkpoint must not sort before another.
        """
        self.measure.count(time.monotonic())
        if self._had_ended:
            return
        unit, outer_step = self._run_spec.length.unit, self._view.outer_step
        has_epochs = unit is Unit.EPOCHS and not any(one.num_unread for one in self._data.coverage())
        if has_epochs or (unit.follows_tokens and self._view.share_done >= 1 - LENGTH_TOLERANCE):
            self._run_spec.estimated_steps = max(outer_step - 1 if checkpoint_step < outer_step else outer_step, 1)

    def tell_latecomers(self) -> None:
        """Tell the learners that are still joining that the run has ended without them."""
        for member in self._view.members.connected():
            has_trained = self._ledger.account(member.learner_id).tokens_trained > 0
            if member.instruction is Instruction.WAIT and not has_trained and member.linked_at < self._reviewed_at:
                text = (
                    f"The run has ended before learner {member.learner_id} could train. Nothing waits for it: you can "
                    "stop it, or let it download the final model."
                )
                self._links.send([member.learner_id], ms.Notice(text=text))

    def _warn_of_early_end(self, member: Member) -> None:
        was_stopped = member.instruction is Instruction.STOP
        if was_stopped or member.activity not in FINISHED or member.learner_id in self._ended_early:
            return
        share = self._view.completion(member)
        has_others = not all(
            other.activity in FINISHED or other.connection is Connection.LEFT for other in self._view.members.values()
        )
        if has_others and share < 1 - LENGTH_TOLERANCE:
            self._ended_early.add(member.learner_id)
            self._tape.warn(
                f"The training loop of learner {member.learner_id} ended at {share:.0%} of the run. The run continues "
                "with the other learners, and waits up to an hour for disconnected ones unless they are evicted.",
                [member.learner_id],
            )

    def _send(self, learner_id: int, message: ms.SetSchedule | None) -> None:
        if message is not None:
            self._links.send([learner_id], message)
