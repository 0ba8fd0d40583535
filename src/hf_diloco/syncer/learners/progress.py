"""Measures the progress of a run, which drives the learners' schedules, the progress bar and the end of training."""

from __future__ import annotations

import math
from collections import deque

from hf_diloco import timebase as time
from hf_diloco.links.base import SyncerLinks
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.schedule import LENGTH_TOLERANCE, Schedule
from hf_diloco.protocol.syncer.ending import RunPhase
from hf_diloco.protocol.syncer.member_states import FINISHED, Connection
from hf_diloco.protocol.syncer.members import Member
from hf_diloco.protocol.syncer.rounds import Rounds
from hf_diloco.protocol.syncer.schedules import Schedules
from hf_diloco.storage import events
from hf_diloco.storage.run_length import Unit
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.storage.tape import Tape
from hf_diloco.syncer.data.distribution import Distribution
from hf_diloco.syncer.learners.admission import Admission, change_warning, difference_warning, stretch_of
from hf_diloco.syncer.status.accounting import Ledger

_MAX_WARNINGS = 1000


class SharedProgress:
    """Keeps the learners on the run's schedule.

    The progress is the global step, the examples or the tokens, depending on the unit of the run's length. Examples and
    tokens count while they are merged or a connected learner holds them, so lost work is trained again.
    """

    def __init__(
        self, run_spec: RunSpec, rounds: Rounds, ledger: Ledger, data: Distribution, links: SyncerLinks, tape: Tape
    ) -> None:
        self._run_spec = run_spec
        self._rounds = rounds
        self._ledger = ledger
        self._data = data
        self._links = links
        self._tape = tape
        self._schedules = Schedules(run_spec.config, rounds.members)
        self._ended_early: set[int] = set()  # learners that the user has been told about
        self._warned: deque[tuple[str, str]] = deque(maxlen=_MAX_WARNINGS)  # with the process, which may reconnect

    def share(self, now: float) -> float:
        """Return the share of the run that is done, from 0 to 1."""
        if self._run_spec.num_epochs is not None:
            return self._data.progress
        if self._run_spec.length.unit is Unit.STEPS:
            return min(self._rounds.outer_step / self._run_spec.last_step, 1.0)
        return self._share_of_tokens(now)

    def _share_of_tokens(self, now: float) -> float:
        if self._run_spec.config.total_tokens is None:
            return 0.0
        members = self._rounds.members
        holders = members.linked(set(members)) | members.may_return(now)
        pending = sum(account.tokens_pending for who, account in self._ledger.accounts.items() if who in holders)
        return min((self._ledger.tokens_merged + pending) / self._run_spec.config.total_tokens, 1.0)

    def completion(self, member: Member, now: float) -> float:
        """Return the share of the run that is complete, now that a learner has finished."""
        if self._run_spec.length.unit is Unit.STEPS:  # with a quorum above 1, the global step follows a slower learner
            return max(self.share(now), member.global_step / self._run_spec.last_step)
        if self._run_spec.num_epochs is not None and self._data.is_complete(self._rounds, now):
            return 1.0
        return self.share(now)

    def join(self, learner_id: int, hello: ms.Hello, admission: Admission, run_key: str) -> None:
        """Send an admitted learner its schedule, and tell both terminals how its settings differ from the run's."""
        now = time.monotonic()
        if self._sets_training(learner_id, hello, run_key):
            adaptation = Schedule()
            warnings = [change_warning(learner_id, difference) for difference in admission.differences]
        else:
            adaptation = admission.adaptation
            lr_scale = self._run_spec.config.lr_scale
            warnings = [difference_warning(learner_id, difference, lr_scale) for difference in admission.differences]
        is_first = hello.incarnation == self._run_spec.hello.incarnation
        if is_first and hello.resumed_at and self._run_spec.config.total_tokens:
            warnings.append(
                f"The run begins from a checkpoint of step {hello.resumed_at:,}, but --total-tokens counts from 0, so "
                "the learning rate schedule starts again. To continue it, start a new run without --total-tokens."
            )
        for warning in warnings:
            if (hello.incarnation, warning) not in self._warned:
                self._warned.append((hello.incarnation, warning))
                self._tape.warn(warning, [learner_id])
                self._links.send([learner_id], ms.Notice(text=warning))
        if hello.schedule is not None:
            schedule, at_step = hello.schedule
            self._tape.record(events.Scheduled(learner_id=learner_id, schedule=schedule, at_step=at_step))
        adaptation = adaptation._replace(stretch=stretch_of(self._run_spec, hello))
        self._send(learner_id, self._schedules.join(learner_id, hello, adaptation, self._share_of_tokens(now), now))

    def _sets_training(self, learner_id: int, hello: ms.Hello, run_key: str) -> bool:
        """Make a learner's optimizer settings those of the run if it begins a new stage, and return whether it does.

        Users edit their script for a rollback, a branch or another length, and each of these changes the run key. If
        the first learner to connect afterwards has kept running, the settings stay.
        """
        if hello.training is None or run_key == self._run_spec.training_key:
            return False
        kept = self._run_spec.hello.training if hello.global_step else None
        event = events.Training(learner_id=learner_id, spec=kept or hello.training, run_key=run_key)
        self._tape.record(event)
        self._run_spec.set_training(event)
        return kept is None

    def forget(self, learner_id: int) -> None:
        """Forget a learner that has disconnected."""
        self._schedules.forget(learner_id)
        self._ended_early.discard(learner_id)

    def acknowledge(self, learner_id: int, message: ms.ScheduleApplied) -> None:
        """Record the schedule that a learner now follows."""
        self._tape.record(events.Scheduled(learner_id=learner_id, schedule=message.schedule, at_step=message.at_step))
        self._schedules.acknowledge(learner_id, message)

    def review(self, learner_id: int) -> None:
        """Update a learner's schedule and the estimated length of the run after a report of its progress."""
        if self._rounds.phase is not RunPhase.TRAINING:
            return
        now = time.monotonic()
        share = self._share_of_tokens(now)
        self._send(learner_id, self._schedules.review(learner_id, share, now))
        self._announce(now)
        self._warn_of_early_end(self._rounds.members[learner_id], now)
        total_tokens = self._run_spec.config.total_tokens
        if total_tokens and (tokens_per_step := self._schedules.tokens_per_global_step(now)):
            self._set_steps_left(math.ceil((1 - share) * total_tokens / tokens_per_step))

    def _announce(self, now: float) -> None:
        share = self.share(now)
        if paused := self._schedules.take_paused(share, now):
            outer_step = max(version.outer_step for version in self._rounds.current)
            self._links.send(paused, ms.RunAdvanced(outer_step=outer_step, progress=share))

    def end(self, checkpoint_step: int) -> None:
        """Replace the estimated last step of a run that has trained its tokens with the actual one.

        The final merges are numbered after the last step. If the latest checkpoint already has their number, the run
        ends there, because the final checkpoint must not sort before another.
        """
        if self._share_of_tokens(time.monotonic()) >= 1 - LENGTH_TOLERANCE:
            self._set_steps_left(-1 if checkpoint_step < self._rounds.outer_step else 0)

    def _set_steps_left(self, num_steps: int) -> None:
        self._run_spec.estimated_steps = max(self._rounds.outer_step + num_steps, 1)

    def _warn_of_early_end(self, member: Member, now: float) -> None:
        if member.activity not in FINISHED or member.learner_id in self._ended_early:
            return
        share = self.completion(member, now)
        has_others = not all(
            other.activity in FINISHED or other.connection is Connection.LEFT for other in self._rounds.members.values()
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
