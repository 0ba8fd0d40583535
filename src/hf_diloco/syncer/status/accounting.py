"""Counts each learner's tokens and examples for the progress, the status, the checkpoints and the report."""

from __future__ import annotations

import copy
import dataclasses
import math
from collections import Counter, deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from hf_diloco.protocol.discard_reason import DiscardReason
from hf_diloco.protocol.length import Unit
from hf_diloco.protocol.messages import Goodbye, Hello, Progress
from hf_diloco.protocol.sites import SiteSteps
from hf_diloco.protocol.syncer.faults.detection import Verdict
from hf_diloco.protocol.syncer.membership.member_states import Standing
from hf_diloco.protocol.syncer.membership.members import RETIRED
from hf_diloco.storage import events
from hf_diloco.storage.run_totals import DampingTotals, FormatCounts, Workload
from hf_diloco.storage.status_file import LearnerStatus, Status, Tokens
from hf_diloco.syncer.status.bottleneck import RecentMerges

if TYPE_CHECKING:
    from hf_diloco.storage.run_spec import RunSpec
    from hf_diloco.storage.saved_run import Facts, History, SavedRun

_RATE_SECONDS = 120.0  # long enough to span several steps of a large model
_MIN_RATE_SECONDS = 2.0  # reports arrive in bursts
_LATE_SECONDS = 10.0  # how long the status shows that a learner was late
_REFUSED_SECONDS = 3600.0  # and why its updates were rejected
_MIN_LATE_UPDATES = 3  # in a row, before the status shows it; single late updates are normal
_MAX_RESTORABLE = 1000  # accounts of departed learners that are kept in memory, in case they return


class Rate:
    """Measures how fast a counter grows over a two-minute sliding window. Expects about one sample per second."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, float]] = deque()
        self._has_changed = False

    def of(self, total: float, now: float) -> float | None:
        """Record the counter's value and return its rate, or ``None`` if there are too few samples."""
        if not self._has_changed and self._samples and total != self._samples[-1][1]:
            self._has_changed = True
            self._samples.clear()  # the first change may include training done while the syncer was down
        self._samples.append((now, total))
        while now - self._samples[0][0] > _RATE_SECONDS:
            self._samples.popleft()
        began_at, before = self._samples[0]
        return (total - before) / (now - began_at) if now - began_at >= _MIN_RATE_SECONDS else None


@dataclass
class Account:
    """Token counts of one learner. They are tracked per process, because a restart discards unmerged tokens."""

    learner_id: int
    host: str = ""
    steps: int = 0
    global_step: int = 0
    loss: float | None = None
    num_late: int = 0
    num_refused: int = 0
    num_resets: int = 0
    num_resumes: int = 0  # processes that followed one that had left gracefully
    num_learners: int = 1  # more in the account RETIRED
    incarnation: str = ""  # of the latest process
    has_ended: bool = False  # that process has left or the run is over, so none of its tokens are pending
    had_failed: bool | None = None  # see `LearnerStatus`
    trained: dict[str, int] = field(default_factory=dict)
    merged: dict[str, float] = field(default_factory=dict)  # mean over the fragments
    overwritten: dict[str, int] = field(default_factory=dict)  # discarded by the learner itself
    dropped: dict[str, int] = field(default_factory=dict)  # neither held by the learner nor part of the model
    phase_seconds: dict[str, Sequence[float]] = field(default_factory=dict)  # see `Progress`
    # The tokens in `overwritten`, by the value of their `DiscardReason`.
    discarded: dict[str, int] = field(default_factory=dict)
    # By process, why the tokens that it held are lost. A process without an entry was interrupted.
    end_reasons: dict[str, str] = field(default_factory=dict)
    # The tokens that were trained at a measured speed, and the time that they took without pauses.
    num_timed_tokens: int = 0
    timed_seconds: float = 0.0
    # By process, these hold the numbers of examples that were trained, merged, and lost while the process ran.
    # Examples have no separate count of overwritten ones, so `dropped_examples` includes them.
    trained_examples: dict[str, int] = field(default_factory=dict)
    merged_examples: dict[str, float] = field(default_factory=dict)
    dropped_examples: dict[str, int] = field(default_factory=dict)
    num_missed_steps: int = 0  # The run took these while the learner had no process.
    merged_steps: float = 0.0  # of all its processes, as a mean over the fragments
    # These are the fields of `SiteSteps`. Other learners have no planned steps.
    num_planned_steps: int = 0
    num_skipped_steps: int = 0
    learning_rate: float | None = field(default=None, init=False)
    paused_seconds: float = field(default=0.0, init=False)  # time that the process spent on synchronization
    late: tuple[float, str] = field(default=(-math.inf, ""), init=False)  # time and reason of the last late update
    refused: tuple[float, str] = field(default=(-math.inf, ""), init=False)  # likewise
    num_late_in_a_row: int = field(default=0, init=False)
    token_rate: Rate = field(default_factory=Rate, init=False, compare=False)  # of the latest process
    paused_rate: Rate = field(default_factory=Rate, init=False, compare=False)

    def save(self) -> dict[str, Any]:
        """Return the fields to store in a checkpoint, as keyword arguments for the constructor."""
        return {item.name: copy.copy(getattr(self, item.name)) for item in dataclasses.fields(self) if item.init}

    def begin(self, hello: Hello) -> int:
        """Record that the learner connected, and return the number of tokens lost if its process was restarted."""
        lost_before = self.tokens_lost
        if saved := hello.saved_work:
            self.count_trained(saved.incarnation, saved.trained.tokens)
        if hello.continues_checkpoint and (earlier := self.phase_seconds.pop(hello.incarnation, None)):
            self.phase_seconds[f"{hello.incarnation}/{len(self.phase_seconds)}"] = earlier  # its timer starts again
        self.host = hello.host
        self.connect(hello.incarnation)
        return max(self.tokens_lost - lost_before, 0)

    def skip_to(self, outer_step: int, num_tolerated: int) -> None:
        """Count the steps that the run has taken since the learner's previous process made its last report."""
        is_done = 0 < self.num_planned_steps <= self.own_step
        if self.steps and outer_step > self.global_step + num_tolerated and not is_done:
            self.num_missed_steps += outer_step - self.global_step
            self.num_skipped_steps += outer_step - self.global_step
            self.global_step = outer_step

    @property
    def own_step(self) -> int:
        """How far a site is in its own steps, without those that are not merged."""
        return self.num_skipped_steps + round(self.merged_steps)

    @property
    def has_own_steps_left(self) -> bool:
        """Whether the learner is a site, and any fragment lacks one of its planned steps."""
        num_left = self.num_planned_steps - self.num_skipped_steps - self.merged_steps
        return self.num_planned_steps > 0 and round(num_left, 6) > 0

    def plan_site(self, num_steps: int, outer_step: int, first_step: int, *, continues: bool) -> SiteSteps:
        """Expect a site's steps. One that ``continues`` work of unknown length begins at the run's step."""
        if not self.num_planned_steps:
            start = outer_step if continues or self.trained else first_step
            self.num_skipped_steps = start - round(self.merged_steps)
        self.num_planned_steps = num_steps
        return SiteSteps(num_steps, self.num_skipped_steps)

    def connect(self, process: str) -> None:
        """Make a process the latest one. The unmerged tokens of any other are lost."""
        has_left, self.has_ended = self.has_ended, False
        if not has_left:
            self.end_reasons.pop(process, None)
        if process != self.incarnation:
            self.num_resumes += has_left and self.incarnation in self.trained
            self.incarnation = process
            self.paused_seconds = 0.0
            self.loss = None
            self.token_rate, self.paused_rate = Rate(), Rate()

    def serve_latecomer(self) -> None:
        """Record that the latest process only fetches the final model, which does not change what that lacks."""
        self.has_ended, self.had_failed = True, bool(self.had_failed)

    def count_trained(self, process: str, num_tokens: int) -> None:
        """Record that a process has trained on at least this many tokens."""
        self.trained[process] = max(self.trained.get(process, 0), num_tokens)

    def report(self, progress: Progress, tokens_per_second: float | None = None) -> None:
        """Count a report of the latest process, given its recent speed if that is known."""
        if tokens_per_second:
            num_new_tokens = max(progress.tokens - self.trained.get(self.incarnation, 0), 0)
            self.num_timed_tokens += num_new_tokens
            self.timed_seconds += num_new_tokens / tokens_per_second
        self.count_trained(self.incarnation, progress.tokens)
        if (num_discarded := progress.tokens_overwritten - self.overwritten.get(self.incarnation, 0)) > 0:
            reason = progress.discard_reason.value
            self.discarded[reason] = self.discarded.get(reason, 0) + num_discarded
        self.overwritten[self.incarnation] = progress.tokens_overwritten
        # The learner counts a merge after the syncer does, so it can only be ahead if a recovery has lost merges.
        dropped = math.floor(progress.tokens_accounted - self.merged.get(self.incarnation, 0.0))
        if dropped > self._tokens_dropped(self.incarnation):
            self.dropped[self.incarnation] = dropped
        self._count_examples(progress)
        if progress.phase_seconds:
            self.phase_seconds[self.incarnation] = progress.phase_seconds
        self.steps = progress.steps
        self.learning_rate = progress.learning_rate
        self.global_step = progress.global_step
        self.paused_seconds = progress.paused_seconds
        self.loss = self.loss if progress.loss is None else progress.loss

    def _count_examples(self, progress: Progress) -> None:
        process = self.incarnation
        self.trained_examples[process] = max(self.trained_examples.get(process, 0), progress.examples)
        num_missing = math.floor(progress.examples_accounted - self.merged_examples.get(process, 0.0))
        num_dropped = max(progress.examples_overwritten, num_missing)
        if num_dropped > self.dropped_examples.get(process, 0):
            self.dropped_examples[process] = num_dropped

    def trained_by(self, update_id: str) -> int:
        return self.trained.get(update_id.partition("/")[0], 0)

    def merge(self, participant: events.Participant, num_fragments: int) -> None:
        self.num_late_in_a_row = 0
        self.merged_steps += participant.steps / num_fragments
        process = participant.incarnation
        self.incarnation = self.incarnation or process  # its `Join` may be in a deleted part of the tape
        merged = self.merged[process] = self.merged.get(process, 0.0) + participant.tokens / num_fragments
        # The learner may have died before reporting its last steps, or the count may come from an older checkpoint.
        self.count_trained(process, max(participant.tokens_trained, math.floor(merged)))
        self.merged_examples[process] = self.merged_examples.get(process, 0.0) + participant.examples / num_fragments

    @property
    def examples_merged(self) -> float:
        """Number of examples whose updates were merged, averaged over the fragments."""
        return sum(self.merged_examples.values())

    @property
    def examples_pending(self) -> float:
        """Number of examples that the latest process still holds, and that can be merged later."""
        process = self.incarnation
        num_accounted = self.merged_examples.get(process, 0.0) + self.dropped_examples.get(process, 0)
        return 0.0 if self.has_ended else max(self.trained_examples.get(process, 0) - num_accounted, 0.0)

    @property
    def tokens_trained(self) -> int:
        """Total number of tokens trained by all processes with this learner ID."""
        return sum(self.trained.values())

    @property
    def tokens_merged(self) -> int:
        """Number of tokens whose updates were merged into the global parameters."""
        return round(sum(self.merged.values()))

    def _tokens_dropped(self, process: str) -> int:
        return max(self.overwritten.get(process, 0), self.dropped.get(process, 0))

    def tokens_held(self, process: str) -> float:
        """Return the number of unmerged tokens that a process holds, or held when it ended."""
        return max(self.trained.get(process, 0) - self.merged.get(process, 0.0) - self._tokens_dropped(process), 0.0)

    @property
    def tokens_pending(self) -> float:
        """Number of tokens that the latest process still holds, and that can be merged later."""
        return 0.0 if self.has_ended else self.tokens_held(self.incarnation)

    @property
    def tokens_lost(self) -> int:
        """Number of tokens that are missing because the learner exited or discarded them, or their merge was lost."""
        return max(self.tokens_trained - round(sum(self.merged.values()) + self.tokens_pending), 0)

    def record_end(self, standing: Standing, goodbye: Goodbye | None = None) -> None:
        """Record why the latest process cannot deliver what it holds. Without a ``goodbye``, the run has ended."""
        if goodbye is not None and goodbye.is_eviction:
            self.end_reasons[self.incarnation] = DiscardReason.EVICTED.value
        elif standing is not Standing.COUNTS:
            self.end_reasons[self.incarnation] = standing.discard_reason.value
        elif goodbye is None:
            self.end_reasons[self.incarnation] = DiscardReason.RUN_ENDED.value

    def tokens_lost_by_reason(self) -> dict[str, int]:
        """Divide :attr:`tokens_lost` by the recorded reasons."""
        recorded = Counter(self.discarded)
        for process in self.trained:
            num_unrestored = self._tokens_dropped(process) - self.overwritten.get(process, 0)
            recorded[DiscardReason.MERGES_LOST.value] += num_unrestored
            if self.has_ended or process != self.incarnation:
                reason = self.end_reasons.get(process, DiscardReason.INTERRUPTED.value)
                recorded[reason] += round(self.tokens_held(process))
        # Some losses have no recorded reason. The records can also exceed the loss, because an update that was in
        # transit when its learner discarded the steps may still be merged.
        num_left = self.tokens_lost
        recorded[DiscardReason.UNKNOWN.value] += max(num_left - recorded.total(), 0)
        lost = {}
        for reason, num_tokens in recorded.most_common():
            if num_tokens and num_left:
                lost[reason] = min(num_tokens, num_left)
                num_left -= lost[reason]
        return lost

    def reject(self, reason: str, now: float) -> None:
        """Record that an update arrived too late to be merged. The learner's next update includes its changes."""
        self.num_late += 1
        self.num_late_in_a_row += 1
        self.late = now, reason

    def refuse(self, verdict: Verdict, now: float) -> None:
        """Record that an update was rejected, and count it if it was faulty."""
        if verdict.discard_reason is DiscardReason.FAULT:
            self.num_refused += 1
            self.num_resets += verdict.action == "reset"
        self.refused = now, f"an update was rejected: {verdict.reason}"

    def status(self, state: str, note: str, now: float) -> LearnerStatus:
        is_late = self.num_late_in_a_row >= _MIN_LATE_UPDATES and now < self.late[0] + _LATE_SECONDS
        was_late = self.late[1] if is_late else ""
        was_refused = self.refused[1] if now < self.refused[0] + _REFUSED_SECONDS else ""
        totals = [round(sum(phase), 1) for phase in zip(*self.phase_seconds.values(), strict=True)]
        starting, training, finishing = totals or (None, None, None)
        return LearnerStatus(
            learner_id=self.learner_id,
            state=state,
            had_failed=self.had_failed,
            note=note or was_refused or was_late,
            host=self.host,
            global_step=self.global_step,
            steps=self.steps,
            loss=self.loss,
            learning_rate=self.learning_rate,
            tokens_trained=self.tokens_trained,
            tokens_merged=self.tokens_merged,
            tokens_lost=self.tokens_lost,
            tokens_overwritten=sum(self.overwritten.values()),
            tokens_lost_by_reason=self.tokens_lost_by_reason(),
            restarts=len({*self.trained, self.incarnation}) - 1 - self.num_resumes,
            has_missed_steps=self.num_missed_steps > 0,
            missed_steps=self.num_missed_steps,
            own_steps=(self.own_step, self.num_planned_steps) if self.num_planned_steps else None,
            updates_late=self.num_late,
            updates_refused=self.num_refused,
            resets=self.num_resets,
            mean_tokens_per_second=self.num_timed_tokens / self.timed_seconds if self.timed_seconds else None,
            starting_seconds=starting,
            training_seconds=training,
            finishing_seconds=finishing,
        )


class Ledger:
    """Tracks the token counts of each learner and the merge statistics of the run."""

    def __init__(self, num_fragments: int) -> None:
        self.accounts: dict[int, Account] = {}
        self.num_merges = 0
        self.num_participants = 0  # summed over all merges
        self.last_participants: list[int] = []
        self.bytes_received = self.bytes_sent = 0  # payloads
        self.recent = RecentMerges()
        self.workload: Workload | None = None
        self.formats = FormatCounts()
        self.damping = DampingTotals()
        self._num_fragments = num_fragments
        self._restorable: dict[int, Account] = {}  # included in the account RETIRED, oldest first
        self._received_rate, self._sent_rate = Rate(), Rate()

    def begin(self, first_step: int) -> None:
        """Record the step at which a new run begins. Call this before its first checkpoint."""
        self.workload = Workload(first_step)

    @classmethod
    def of_checkpoint(cls, saved: SavedRun, history: History, merges: Iterable[events.Round]) -> Ledger:
        """Return the counts of a checkpoint with the later ``merges``."""
        ledger = cls(saved.run_spec.layout.num_fragments)
        ledger.restore(saved.facts, history, merges)
        return ledger

    def restore(self, facts: Facts, history: History, merges: Iterable[events.Round]) -> None:
        """Restore the counts from a checkpoint, then add the later ``merges`` that were recovered after a restart."""
        self.accounts = {values["learner_id"]: Account(**values) for values in copy.deepcopy(facts.accounts)}
        self.workload = facts.workload
        self.formats = copy.deepcopy(facts.formats)
        self.damping = copy.deepcopy(facts.damping)
        self.num_merges = facts.num_merges
        self.num_participants = facts.num_participants
        self.bytes_received = facts.bytes_received
        self.bytes_sent = facts.bytes_sent
        for merge in merges:
            self.add_merge(merge.participants)
            self.formats.add(merge)
            self.damping.add(merge)
            self.bytes_received += merge.bytes_received
            self.bytes_sent += merge.bytes_published * len(merge.participants)
            for participant in merge.participants:
                account = self.account(participant.learner_id)
                account.global_step = merge.version.outer_step
                account.loss = participant.loss
        for participant in (one for merge in history.merges for one in merge.participants):  # including lost merges
            self.account(participant.learner_id).count_trained(participant.incarnation, participant.tokens_trained)
        for join in history.resumed_joins:
            for process, num_tokens in join.saved_tokens.items():
                self.account(join.learner_id).count_trained(process, num_tokens)
        if history.final:  # A learner may report its last step after the final checkpoint.
            for (learner_id, leaver), num_tokens in history.tokens_at_leave.items():
                account = self.account(learner_id)
                account.count_trained(leaver or account.incarnation, num_tokens)
        for learner_id, incarnation in history.processes.items():
            if history.final:
                self.account(learner_id).connect(incarnation)
                self.account(learner_id).serve_latecomer()
            self.account(learner_id).incarnation = incarnation
        for learner_id, site in history.sites.items():
            account = self.account(learner_id)
            account.num_planned_steps, account.num_skipped_steps = site

    def replay(self, event: events.Event) -> None:
        """Count an event of the tape as the syncer did when it recorded the event."""
        match event:
            case events.Layout():
                self._num_fragments = event.num_fragments
            case events.Join():
                account = self.account(event.learner_id)
                for process, num_tokens in event.saved_tokens.items():
                    account.count_trained(process, num_tokens)
                if (last := account.incarnation) and last != event.incarnation:  # its `Leave` may be missing
                    num_unrecorded = round(event.tokens_lost - account.tokens_held(last))
                    account.count_trained(last, account.trained.get(last, 0) + num_unrecorded)
                account.connect(event.incarnation)
                if event.site is not None:
                    account.num_planned_steps, account.num_skipped_steps = event.site
            case events.Round():
                self.add_merge(event.participants)
            case events.Discarded():
                account = self.account(event.learner_id)
                account.count_trained(account.incarnation, event.tokens_trained)
                account.overwritten[account.incarnation] = event.tokens_discarded
            case events.Leave():
                account = self.account(event.learner_id)
                account.count_trained(account.incarnation, event.tokens_trained)
                account.has_ended = event.for_good or bool(event.evicted)
            case events.Finish():
                self.end()

    def remove_merged(self, num_tokens: float, *, are_lost: bool) -> None:
        """Take the tokens of unknown learners out of the model, as the tape records it for a recovery or a fork."""
        trained = {} if are_lost else {"": -round(num_tokens)}
        self._add_to_retired(Account(RETIRED, num_learners=0, trained=trained, merged={"": -num_tokens}), 1)

    def stored_in(self, facts: Facts) -> Facts:
        """Return checkpoint metadata from which :meth:`restore` reads the current counts."""
        return dataclasses.replace(
            facts,
            accounts=[account.save() for account in self.accounts.values()],
            num_merges=self.num_merges,
            num_participants=self.num_participants,
            bytes_received=self.bytes_received,
            bytes_sent=self.bytes_sent,
            workload=self.workload,
            formats=copy.deepcopy(self.formats),
            damping=copy.deepcopy(self.damping),
        )

    def keep_losses_of(self, later: Ledger) -> None:
        """End all processes for a rollback from ``later`` to these counts.

        Tokens that ``later`` had not merged are lost. Those that only it had merged are undone: they leave the
        accounts, and the fork records their number.
        """
        self.bytes_received, self.bytes_sent = later.bytes_received, later.bytes_sent
        for account in self.accounts.values():
            account.trained = {process: round(merged) for process, merged in account.merged.items()}
        for learner_id, reached in later.accounts.items():
            account = self.accounts.setdefault(learner_id, Account(learner_id, num_learners=int(learner_id != RETIRED)))
            account.incarnation, account.num_resumes = reached.incarnation, reached.num_resumes
            account.discarded, account.end_reasons = dict(reached.discarded), dict(reached.end_reasons)
            account.overwritten = dict(reached.overwritten)
            for process, trained in reached.trained.items():
                undone = reached.merged.get(process, 0.0) - account.merged.get(process, 0.0)
                account.trained[process] = round(trained - undone)
        self.end()

    def drop_pending(self) -> None:
        """End all processes, and remove their pending tokens from the accounts instead of counting them as lost."""
        for account in self.accounts.values():
            if pending := round(account.tokens_pending):
                account.trained[account.incarnation] -= pending
        self.end()

    @property
    def tokens_merged(self) -> int:
        """Number of tokens in the global model."""
        return sum(account.tokens_merged for account in self.accounts.values())

    @property
    def examples_merged(self) -> float:
        """Number of examples in the global model."""
        return sum(account.examples_merged for account in self.accounts.values())

    @property
    def tokens(self) -> Tokens:
        """What became of the tokens in all accounts."""
        merged = sum(sum(account.merged.values()) for account in self.accounts.values())  # a fork adds up any rounding
        trained = sum(account.tokens_trained for account in self.accounts.values())
        lost = sum(account.tokens_lost for account in self.accounts.values())
        return Tokens(merged, max(trained - merged - lost, 0), lost)

    def tokens_planned(self, run_spec: RunSpec) -> int | None:
        """Estimate the tokens of a run by steps in which every learner takes every step. Return ``None`` if unknown."""
        workload, config = self.workload, run_spec.config
        if config.total_tokens is not None:
            return config.total_tokens
        if run_spec.length.unit is Unit.RECIPE_STEPS:  # as with epochs, lost work is trained again
            return None
        if workload is None or not workload.num_steps or config.total_steps is None or run_spec.num_epochs is not None:
            return None
        num_learners = max(config.expected_learners, workload.max_participants)
        tokens_per_step = workload.num_tokens / workload.num_steps
        num_steps = config.total_steps - workload.first_step - run_spec.num_make_up_steps
        return round(num_steps * num_learners * tokens_per_step)

    def recount(self, merges: Iterable[events.Round]) -> None:
        """Recompute the merge count and the merged token counts from the given merges."""
        self.num_merges = self.num_participants = 0
        self.damping = DampingTotals()
        if self.workload is not None:
            self.workload = self.workload._replace(num_steps=0, num_tokens=0)
        for account in self.accounts.values():
            account.merged = {}
            account.merged_examples = {}
            account.merged_steps = 0.0
        for merge in merges:
            self.add_merge(merge.participants)
            self.damping.add(merge)

    def account(self, learner_id: int) -> Account:
        """Return the :class:`Account` with a learner's token counts, creating it if needed."""
        if returned := self._restorable.pop(learner_id, None):
            # Its process reports its tokens since it started, which would otherwise be counted twice.
            self._add_to_retired(returned, -1)
            self.accounts[learner_id] = returned
        elif learner_id not in self.accounts:
            self.accounts[learner_id] = Account(learner_id)
        return self.accounts[learner_id]

    def retire(self, learner_id: int) -> None:
        """Move the token counts of a departed learner into the account ``RETIRED``."""
        if (account := self.accounts.pop(learner_id, None)) is None:
            return
        self._add_to_retired(account, 1)
        self._restorable[learner_id] = account
        if len(self._restorable) > _MAX_RESTORABLE:
            del self._restorable[next(iter(self._restorable))]

    def _add_to_retired(self, account: Account, sign: int) -> None:
        total = self.accounts.setdefault(RETIRED, Account(RETIRED, num_learners=0, has_ended=True))
        total.num_learners += sign * account.num_learners
        total.trained = {"": total.tokens_trained + sign * account.tokens_trained}
        total.merged = {"": sum(total.merged.values()) + sign * sum(account.merged.values())}
        total.merged_examples = {"": total.examples_merged + sign * account.examples_merged}

    def add_merge(self, participants: Sequence[events.Participant]) -> None:
        for participant in participants:
            self.account(participant.learner_id).merge(participant, self._num_fragments)
        if self.workload is not None:
            self.workload = self.workload._replace(
                num_steps=self.workload.num_steps + sum(one.steps for one in participants),
                num_tokens=self.workload.num_tokens + sum(one.tokens for one in participants),
                max_participants=max(self.workload.max_participants, len(participants)),
            )
        self.num_merges += 1
        self.num_participants += len(participants)
        self.last_participants = (
            sorted(participant.learner_id for participant in participants) or self.last_participants
        )

    def end(self) -> None:
        """Mark all unmerged tokens as lost at the end of the run."""
        for account in self.accounts.values():
            account.has_ended = True

    def status(self, members: Mapping[int, tuple[str, str]], now: float, *, wants_damping: bool = True) -> Status:
        """Build the run status from the counts. ``members`` maps learner IDs to their state and status message."""
        learners = []
        accounts = dict(self.accounts)
        retired = accounts.pop(RETIRED, Account(RETIRED, num_learners=0))
        for learner_id, account in sorted(accounts.items()):
            paused = account.paused_rate.of(account.paused_seconds, now)
            learner = account.status(*members.get(learner_id, ("absent", "")), now)
            learner.tokens_per_second = account.token_rate.of(account.trained.get(account.incarnation, 0), now)
            learner.computing = None if paused is None else max(1 - paused, 0.0)
            learners.append(learner)
        return Status(
            merges=self.num_merges,
            merges_damped=self.damping.num_damped,
            damping_obstacles={obstacle.value: number for obstacle, number in self.damping.num_prevented.items()},
            damping=self.damping.describe(self.num_merges, with_remedy=wants_damping),
            last_participants=self.last_participants,
            mean_participants=self.num_participants / self.num_merges if self.num_merges else None,
            bytes_received=self.bytes_received,
            bytes_sent=self.bytes_sent,
            bytes_received_per_second=self._received_rate.of(self.bytes_received, now),
            bytes_sent_per_second=self._sent_rate.of(self.bytes_sent, now),
            learners=learners,
            departed_learners=retired.num_learners,
            departed_tokens_trained=retired.tokens_trained,
            departed_tokens_merged=retired.tokens_merged,
        )
