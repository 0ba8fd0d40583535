"""Coordinator-side merge logic: validates update metadata and commits merges to the event tape."""

import logging
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

from hf_diloco import timebase as time
from hf_diloco.core.encodings import format_of
from hf_diloco.errors import MessageError
from hf_diloco.links.base import SyncerLinks
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol import shard_messages as sm
from hf_diloco.protocol.damping_obstacle import DampingObstacle
from hf_diloco.protocol.syncer.faults.detection import FaultDetector, Verdict
from hf_diloco.protocol.syncer.merging.open_rounds import AcceptUpdate, MergeRound
from hf_diloco.storage import events
from hf_diloco.storage.global_model.state import GlobalState
from hf_diloco.storage.journal import Journal, journal_entry
from hf_diloco.storage.tape import Tape
from hf_diloco.syncer.shards.owner import FragmentOwner
from hf_diloco.syncer.status.accounting import Ledger

logger = logging.getLogger(__name__)

_WARN_EVERY_SECONDS = 60.0  # about the resets of one learner


@dataclass
class _Collected:
    fragment_index: int
    participants: list[events.Participant] = field(default_factory=list)
    bytes_received: int = 0


def round_event(
    action: MergeRound, report: sm.Merged, participants: list[events.Participant], bytes_received: int
) -> events.Round:
    """Build the tape event for a completed merge."""
    return events.Round(
        round=action.round,
        fragment_index=action.fragment_index,
        version=action.version,
        digest=report.digest,
        participants=participants,
        num_asked=action.num_asked,
        bytes_received=bytes_received,
        bytes_published=report.num_bytes,
        journal=report.place,
        quorum_seconds=round(action.quorum_seconds, 4),
        grace_seconds=round(action.grace_seconds, 4),
        merge_seconds=round(report.merge_seconds, 4),
        journal_seconds=round(report.journal_seconds, 4),
        update_seconds=round(report.update_seconds, 4),
        arithmetic=report.arithmetic,
        shares=action.shares,
        formats=action.formats,
        rebase=action.rebase,
        damping=action.damping,
        damping_obstacle=action.damping_obstacle,
        update_size=report.update_size,
        repaired_at=action.repaired_at,
    )


def refusal_event(learner_id: int, update: ms.Update, verdict: Verdict) -> events.Refusal:
    """Build the tape event for a rejected update."""
    return events.Refusal(
        learner_id=learner_id,
        update_id=update.update_id,
        reason=verdict.reason,
        start_over=verdict.resets,
        discard_reason=verdict.discard_reason.value,
    )


class Updates:
    """Tracks the updates of all open rounds and sends merge commands to the shard that owns each fragment.

    ``send_remote`` is called with a fragment index and a command if the fragment belongs to another shard. No merge
    starts while ``is_paused`` returns True.
    """

    def __init__(
        self,
        state: GlobalState,
        links: SyncerLinks,
        tape: Tape,
        journal: Journal,
        ledger: Ledger,
        sync_every: int,
        outer_step: Callable[[], int],
        send_remote: Callable[[int, sm.MergeCommand], None],
        is_paused: Callable[[], bool],
    ) -> None:
        self._state = state
        self._links = links
        self._tape = tape
        self._ledger = ledger
        self._outer_step = outer_step
        self._send_remote = send_remote
        self._is_paused = is_paused
        self.owner = FragmentOwner(state, journal)  # shard 0
        self.detector = FaultDetector(state.layout.num_fragments, sync_every)
        self._quiet_until: dict[int, float] = {}  # by learner
        self._arrived: sm.UpdateArrived | None = None  # the update that is being handled
        self._collected: dict[ms.RoundId, _Collected] = {}
        self._merging: dict[ms.RoundId, MergeRound] = {}
        self._unstarted: deque[sm.Merge] = deque()  # These merges wait for the end of a pause.
        self._has_damped = False
        self._logged_obstacles: set[DampingObstacle] = set()

    @property
    def is_merging(self) -> bool:
        """Whether a merge has started and is not committed yet."""
        return bool(self._merging)

    def classify(
        self,
        arrived: sm.UpdateArrived,
        decide: Callable[[int, ms.Update, Verdict | None], Verdict | None],
        dataset: str,
    ) -> tuple[ms.Update, Verdict | None]:
        """Validate an update. If it is rejected, return it with zero steps and tokens, together with the verdict.

        Must be followed by :meth:`accept` or :meth:`drop`. Raises ``MessageError`` if the update is malformed.
        """
        self._arrived = arrived
        message = arrived.update
        if message.steps < 0 or message.tokens < 0:
            raise MessageError(f"an update cannot have {message.steps} steps and {message.tokens} tokens")
        if message.examples < 0:
            raise MessageError(f"an update cannot have {message.examples} examples")
        if not 0 < message.rate_factor <= 1:
            raise MessageError(f"an update cannot have a rate factor of {message.rate_factor}")
        if not 0 < message.min_rate <= message.max_rate:
            raise MessageError(f"an update cannot have rates from {message.min_rate} to {message.max_rate}")
        # The protocol rejects an answer to an earlier syncer as late, whose layout may have been smaller.
        is_for_earlier = message.round.incarnation < self._state.versions[0].incarnation
        if not message.steps or (arrived.problem and is_for_earlier):
            return message, None
        loss = self._ledger.account(arrived.learner_id).loss
        verdict = self.detector.classify(
            arrived.learner_id, message, arrived.norm, loss=loss, problem=arrived.problem, dataset=dataset
        )
        verdict = decide(arrived.learner_id, message, verdict)
        if verdict is None:
            return message, None
        self._refuse(arrived.learner_id, message, verdict)
        return replace(message, steps=0, tokens=0, examples=0), verdict

    def _refuse(self, learner_id: int, message: ms.Update, verdict: Verdict) -> None:
        self._ledger.account(learner_id).refuse(verdict, time.monotonic())
        logger.info(
            "[syncer · step %d] Rejected an update of learner %d: %s", self._outer_step(), learner_id, verdict.reason
        )
        self._tape.record(refusal_event(learner_id, message, verdict))
        if verdict.action == "reset" and time.monotonic() >= self._quiet_until.get(learner_id, 0.0):
            self._quiet_until[learner_id] = time.monotonic() + _WARN_EVERY_SECONDS
            text = f"Learner {learner_id} is reset to the global parameters, because {verdict.reason}."
            self._tape.warn(text, [learner_id])
        self._links.send([learner_id], verdict.message_for(message))

    def _compare(self, round_id: ms.RoundId) -> None:
        if undecided := self.detector.close(round_id):
            self._tape.warn(
                f"The updates of learner {undecided[0]} are much larger than those of learner {undecided[1]}, and "
                "neither their history nor their losses show which is wrong. Both are still merged. Compare their "
                "learning rates, and stop the faulty one or use `hf-diloco evict`.",
                sorted(undecided),
            )

    def accept(self, action: AcceptUpdate) -> None:
        """Add the update last passed to :meth:`classify` to its round."""
        arrived = self._arrived
        self._arrived = None
        assert arrived is not None
        learner_id = arrived.learner_id
        message = replace(arrived.update, diverged_at=action.diverged_at)
        weight = self._state.weight(message)
        command = sm.AddUpdate(arrived.ticket, weight, action.stale_anchor, action.round, action.diverged_at)
        self._command(message.fragment_index, command)
        collected = self._collected.setdefault(action.round or message.round, _Collected(message.fragment_index))
        collected.bytes_received += arrived.num_bytes
        account = self._ledger.account(learner_id)
        trained = max(account.trained_by(message.update_id), message.tokens_trained)
        collected.participants.append(
            events.Participant(
                learner_id=learner_id,
                update_id=message.update_id,
                steps=message.steps,
                tokens=message.tokens,
                examples=message.examples,
                at_step=message.at_step,
                anchor=message.anchor,
                tokens_trained=trained,
                loss=account.loss,
                learning_rate=account.learning_rate,
                weight=weight,
                norm=arrived.norm,
                diverged_at=message.diverged_at,
                wire_format=format_of(message.wire_format),
            )
        )

    def drop(self) -> None:
        """Release the update last passed to :meth:`classify`, unless it was accepted."""
        arrived = self._arrived
        self._arrived = None
        if arrived is not None:
            self._command(arrived.update.fragment_index, sm.DropUpdate(arrived.ticket))

    def merge(self, action: MergeRound) -> list[events.Round]:
        """Start a merge and return any merges that have completed, as :meth:`poll` does."""
        self._compare(action.round)
        self._log_damping(action)
        self._merging[action.round] = action
        index = action.fragment_index
        self._collected.setdefault(action.round, _Collected(index))  # the final rounding has no updates
        updates = dict(action.participants)
        command = sm.Merge(
            action.round,
            index,
            action.version,
            updates,
            action.shares,
            action.formats,
            action.copies,
            action.rebase,
            action.damping,
        )
        self._unstarted.append(command)
        self.start_merges()
        return self.poll()

    def start_merges(self) -> None:
        """Start the merges that are due, unless the run is paused."""
        while self._unstarted and not self._is_paused():
            command = self._unstarted.popleft()
            self._command(command.fragment_index, command)

    def cancel_unstarted(self) -> None:
        """Give up the merges that a pause has held back, because the syncer stops. Their learners keep the steps."""
        self.abandon([command.fragment_index for command in self._unstarted])

    def _log_damping(self, action: MergeRound) -> None:
        """Say when damping first begins, and when each obstacle first prevents it."""
        if action.damping and action.damping.rate_factor < 1 and not self._has_damped:
            self._has_damped = True
            text = "[syncer · step %d] Damping the large updates: learners lower their rate, and merges make up for it."
            logger.info(text, self._outer_step())
        obstacle = action.damping_obstacle
        if obstacle is not None and obstacle not in self._logged_obstacles:
            self._logged_obstacles.add(obstacle)
            text = "[syncer · step %d] The updates are not damped, because %s. %s"
            logger.info(text, self._outer_step(), obstacle.cause, obstacle.remedy)

    def poll(self) -> list[events.Round]:
        """Commit and return the local shard's merges that have been written to disk."""
        return [self.commit(report) for report in self.owner.poll()]

    def commit(self, report: sm.Merged) -> events.Round:
        """Commit a merge by writing it to the event tape. Only then may the result be sent to learners."""
        action = self._merging.pop(report.round)
        collected = self._collected.pop(report.round)
        for one, norm in zip(collected.participants, report.norms, strict=True):
            one.norm = norm  # differs from the norm on arrival if the anchor was stale
        event = round_event(action, report, collected.participants, collected.bytes_received)
        started_at = time.monotonic()
        self._tape.record(event, durable=True)
        now = time.monotonic()
        cpu_seconds = report.update_seconds + report.merge_seconds
        disk_seconds = report.disk_seconds + now - started_at
        damped_seconds = report.merge_seconds if action.damping else 0.0
        self._ledger.recent.add(
            now,
            action.fragment_index,
            cpu_seconds=cpu_seconds,
            disk_seconds=disk_seconds,
            damped_seconds=damped_seconds,
        )
        self._state.note_merge(action.fragment_index, journal_entry(event).result)
        self._command(action.fragment_index, sm.Commit(action.fragment_index))
        self._ledger.add_merge(collected.participants)
        logger.debug(
            "[syncer · step %d] Merged fragment %d from learners %s.",
            self._outer_step(),
            action.fragment_index,
            self._ledger.last_participants,
        )
        return event

    def abandon(self, fragment_indices: Sequence[int]) -> None:
        """Stop waiting for merges on a failed shard."""
        self._merging = {key: one for key, one in self._merging.items() if one.fragment_index not in fragment_indices}
        self._unstarted = deque(one for one in self._unstarted if one.round in self._merging)

    def discard(self, round_id: ms.RoundId) -> None:
        """Discard a round that closed without a merge."""
        self._compare(round_id)
        if collected := self._collected.pop(round_id, None):
            self._command(collected.fragment_index, sm.Discard(round_id))

    def _command(self, fragment_index: int, command: sm.MergeCommand) -> None:
        if fragment_index in self._state.remote:
            self._send_remote(fragment_index, command)
        else:
            self.owner.handle(command)
