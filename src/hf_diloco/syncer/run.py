"""One run from the moment its terms are fixed: drives ``Rounds`` with what learners say, and does what it says."""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial

import msgspec
from torch import Tensor

from hf_diloco.core import messages as ms
from hf_diloco.core import shard_messages as sm
from hf_diloco.core.messages import Version
from hf_diloco.core.open_rounds import AcceptUpdate, DiscardRound, MergeRound, RejectUpdate
from hf_diloco.core.rounds import Action, Recovered, Rounds
from hf_diloco.core.shards import COORDINATOR, fragments_of
from hf_diloco.errors import DiLoCoError, MessageError
from hf_diloco.links.base import SyncerLinks
from hf_diloco.syncer.disk import events
from hf_diloco.syncer.disk.checkpoint import load_tensors
from hf_diloco.syncer.disk.fragment_files import (
    RemoteFragment,
    fragment_path,
    write_initial,
)
from hf_diloco.syncer.disk.journal import Journal
from hf_diloco.syncer.disk.run_directory import RunDirectory
from hf_diloco.syncer.disk.saved_run import Evaluation, Facts, History, SavedRun
from hf_diloco.syncer.disk.saver import Saver
from hf_diloco.syncer.disk.status_file import Status
from hf_diloco.syncer.disk.tape import Tape, read_events
from hf_diloco.syncer.distribution import Distribution
from hf_diloco.syncer.ledger import Ledger
from hf_diloco.syncer.published import PublishedTensors
from hf_diloco.syncer.shards.owner import POLL_SECONDS
from hf_diloco.syncer.shards.remote import Reachable, RemoteShards, ShardLost
from hf_diloco.syncer.state import GlobalState
from hf_diloco.syncer.supply import Supply
from hf_diloco.syncer.terms import Terms, undivided_data
from hf_diloco.syncer.updates import Updates

logger = logging.getLogger(__name__)

_POLL_SECONDS = 0.05  # for the thread that writes a checkpoint
_COLLECT_RETRY_SECONDS = 10.0


class Run:
    """Global parameters, protocol and accounts of one run; all methods are for the syncer's one thread.

    ``saved`` is what the run goes on from, if it is not a new one: a checkpoint, and what happened since.
    """

    def __init__(
        self,
        terms: Terms,
        links: SyncerLinks,
        tape: Tape,
        run_directory: RunDirectory,
        *,
        incarnation: int = 1,
        saved: tuple[SavedRun, History] | None = None,
        shards: RemoteShards | None = None,
    ) -> None:
        self.terms = terms
        self._shards = shards or RemoteShards(terms.config, links, run_directory, tape)
        self.state = GlobalState(
            terms.layout,
            terms.config,
            incarnation,
            owned=fragments_of(COORDINATOR, terms.config.syncer_shards, terms.layout.num_fragments),
            store_remote=partial(write_initial, self._shards.incoming),
        )
        self.rounds = Rounds(terms.config, incarnation=incarnation, remote_fragments=self.state.remote)
        self.supply = Supply()
        self.saved = False
        self.ledger = Ledger(terms.layout.num_fragments)
        self.data = Distribution(terms, links, tape)
        self._links, self._tape = links, tape
        self._lost_until = 0  # outer step of the last merge whose values the disk has lost
        self._undivided: set[int] = set()  # those that read their data without shard_dataset
        journal = Journal(run_directory.journal, tape, overlap=True)
        self._updates = Updates(
            self.state, links, tape, journal, self.ledger, lambda: self.outer_step, self._shards.command
        )
        self._actions: deque[Action] = deque()
        earlier = saved[0].checkpoint.path if saved is not None else None
        self._saver = Saver(run_directory, terms, self.state, self.supply, journal, earlier)
        if saved is not None:
            self._go_on(*saved, run_directory)
        self._evaluator: int | None = None  # the learner that evaluates the global model just now
        self._evaluated_at: float = self.outer_step  # when one was last asked to; infinite: they cannot

    def _go_on(self, saved: SavedRun, history: History, directory: RunDirectory) -> None:
        """From exactly what was published last."""
        merges, lost = saved.restore(self.state, history, directory.journal)
        self._shards.checkpoint = saved.checkpoint.path
        of_shards, lost_by_shards = self._shards.resume(self.terms, self.state)
        merges = [merge for merge in merges if merge.version <= self.state.versions[merge.fragment_index]]
        lost += lost_by_shards
        checkpointed = [of_shards.get(index, version) for index, version in enumerate(saved.versions)]
        self.data.restore(saved.facts.data, read_events(directory.tape, saved.facts.tape_bytes), merges)
        self.supply.restore(saved.constants, saved.checkpoint.files, saved.facts.running_statistics)
        self.ledger.restore(saved.facts, history, merges)
        self._updates.inspector.restore(saved.facts.norms, _norms(merges, self.state.layout.num_fragments))
        incarnation, state = self.rounds.incarnation, self.state
        recovered = Recovered(
            held=list(state.versions), merged=[dict(merged) for merged in state.merged],
            known_learners=history.known_learners, gone_learners=history.gone_learners,
            started=history.started, ended=history.ended,
        )  # fmt: skip
        self.rounds = Rounds(
            self.terms.config,
            incarnation=incarnation,
            recovered=recovered,
            now=time.monotonic(),
            remote_fragments=state.remote,
        )
        fragments = [
            events.RecoveredFragment(adopted=version, digest=value_digest, checkpoint=in_checkpoint)
            for version, value_digest, in_checkpoint in zip(state.versions, state.digests, checkpointed, strict=True)
        ]
        self._tape.record(
            events.Recovered(
                incarnation=incarnation,
                outer_step=self.outer_step,
                fragments=fragments,
                merges=len(merges),
                merges_lost=len(lost),
            ),
            durable=True,  # a version stamped by this incarnation must be known before anybody holds it
        )
        for index in range(state.layout.num_fragments):
            state.stamp(index, incarnation)
        self._shards.serve_resumed()
        self._saver.due_at = time.monotonic()
        logger.info(
            "[syncer · step %d] goes on from %s and the %d merges since",
            self.outer_step, saved.checkpoint.path, len(merges),
        )  # fmt: skip
        if lost:
            self._lost_until = max(line.version.outer_step for line in lost)
            self._tape.warn(_what_is_lost(lost, self.outer_step, self.state.layout.num_fragments))

    @property
    def outer_step(self) -> int:
        """t; the last merges, after all have finished, count as the last step."""
        assert self.terms.config.total_steps is not None
        return min(self.rounds.outer_step, self.terms.config.total_steps)

    def knows(self, held: Sequence[Version]) -> bool:
        """False if these are newer than all of the run: its directory is an older copy, or it has gone back."""
        newest = max(version.outer_step for version in self.state.versions)
        return all(version.outer_step <= max(newest, self._lost_until) for version in held)

    # ------------------------------------------------------------------------------------------ what learners say

    def join(self, learner_id: int, hello: ms.Hello) -> None:
        """Let a learner in whose Hello fits the terms."""
        tokens_lost = self.ledger.account(learner_id).begin(hello)
        lost = f"; {tokens_lost:,} tokens that its last process had not had merged are lost" if tokens_lost else ""
        logger.info("[syncer · step %d] learner %d (%s) is here%s", self.outer_step, learner_id, hello.host, lost)
        self._tape.record(
            events.Join(
                learner_id=learner_id,
                incarnation=hello.incarnation,
                host=hello.host,
                tokens_lost=tokens_lost,
                held=hello.arrivals,
            )
        )
        plan = self.data.join(learner_id, hello, has_started=self.rounds.started)
        to_welcome = [learner_id]
        if self._evaluator == learner_id:
            self._evaluator = None  # what it had to say may have gone with the old link
        if self.rounds.phase == "training" and self.terms.lengthen(learner_id, hello):
            logger.info("[syncer · step %d] the run has %d steps now", self.outer_step, hello.total_steps)
            to_welcome += [who for who, member in self.rounds.members.items() if member.linked and who != learner_id]
        self._links.send(to_welcome, self.terms.welcome(self.rounds.incarnation, self.outer_step, plan))
        if plan is None and hello.num_shards is None and learner_id not in self._undivided:
            self._undivided.add(learner_id)
            if len(self._undivided) == 2:
                who = sorted(self._undivided)
                text = undivided_data(*who)
                self._tape.warn(text, who)
                self._links.send(who, ms.Notice(text=text))
        self._shards.open_session(learner_id)
        self._tell(learner_id, hello)

    def leave(self, learner_id: int, goodbye: ms.Goodbye) -> None:
        """A learner took leave, or its link is gone."""
        if not self._is_linked(learner_id):
            return
        if goodbye.for_good:
            self._undivided.discard(learner_id)
        how = "took leave" if goodbye.for_good else "is away"
        logger.info("[syncer · step %d] learner %d %s: %s", self.outer_step, learner_id, how, goodbye.reason)
        self._tape.record(events.Leave(learner_id=learner_id, reason=goodbye.reason, for_good=goodbye.for_good))
        self._shards.close_session(learner_id)
        self._tell(learner_id, goodbye)
        waits_for = self.rounds.waits_for(time.monotonic())
        if waits_for and self.rounds.started:
            logger.warning(
                "[syncer · step %d] waiting for %d learners (min_quorum), %d here",
                self.outer_step, waits_for["learners_needed"], waits_for["learners_here"],
            )  # fmt: skip

    def take(self, learner_id: int, message: ms.Message, payload: Tensor | None) -> None:
        """Handle a message of a learner that was let in.

        Raises:
            MessageError: it makes no sense.
        """
        if not self._is_linked(learner_id):
            return  # it was refused, or has not said hello
        self.ledger.bytes_received += 0 if payload is None else payload.numel()
        if isinstance(message, ms.Progress):
            self.ledger.account(learner_id).report(message)
            self._tell(learner_id, message)
            self._have_evaluated()
        elif isinstance(message, ms.DataReport):
            self._tell(learner_id, self.data.take(learner_id, message, self.rounds, time.monotonic()))
        elif isinstance(message, ms.Evaluated):
            self._on_evaluated(learner_id, message)
        elif isinstance(message, ms.Update):
            if message.fragment_index not in self.state.remote:  # else it was routed before the run was resharded
                self._on_update(self._updates.owner.receive(learner_id, message, payload))
        elif isinstance(message, ms.Applied):
            self._on_applied(learner_id, message)
        elif isinstance(message, ms.NeedFull):
            index = message.fragment_index
            if 0 <= index < len(self.rounds.current) and self.rounds.members[learner_id].fragments[index].version:
                self._tape.record(events.Refusal(learner_id=learner_id, fragment_index=index, reason="misfit"))
            self._tell(learner_id, message)
        elif isinstance(message, ms.Leaving):
            logger.info("[syncer · step %d] learner %d leaves soon: %s", self.outer_step, learner_id, message.reason)
            self._tell(learner_id, message)
        elif isinstance(message, ms.Statistic):
            self.supply.take_statistic(learner_id, message, payload)
        elif isinstance(message, ms.Goodbye):
            self.supply.take_leave(learner_id)
            self.ledger.account(learner_id).has_ended = True
            self.leave(learner_id, message)
        elif self.supply.take(learner_id, message, payload, self.state):
            self._tape.record(events.Values(learner_id=learner_id, digests=self.state.digests))
            self._tell(learner_id, message)
            self._begin_checkpoint()  # nobody trains before a syncer that dies could go on from it

    def _on_update(self, arrived: sm.UpdateArrived) -> None:
        try:
            self._tell(arrived.learner_id, self._updates.judge(arrived))
        finally:
            self._updates.drop()

    def _on_applied(self, learner_id: int, message: ms.Applied) -> None:
        if not 0 <= message.fragment_index < len(self.rounds.current):
            return
        self._tape.record(
            events.Applied(
                learner_id=learner_id,
                fragment_index=message.fragment_index,
                version=message.version,
                digest=message.digest,
                at_step=message.at_step,
            )
        )
        self._tell(learner_id, message)

    def _have_evaluated(self) -> None:
        """Ask a learner to evaluate the global model, if that is due."""
        every = self.terms.config.eval_every
        is_due = every is not None and self.outer_step // every > self._evaluated_at // every
        present = self.rounds.present(time.monotonic()) if is_due and self.rounds.phase == "training" else []
        if present and (self._evaluator is None or not self._is_linked(self._evaluator)):
            self._evaluator, self._evaluated_at = min(member.learner_id for member in present), self.outer_step
            best = self.ledger.best_evaluation
            self._links.send([self._evaluator], ms.Evaluate(best_score=best and best.score))

    def _on_evaluated(self, learner_id: int, message: ms.Evaluated) -> None:
        self._evaluator, self._evaluated_at = None, self.outer_step  # it trains for a while before the next one
        if message.loss is None or message.score is None:
            self._evaluated_at = math.inf
            self._tape.warn(
                f"--eval-every: learner {learner_id} has nothing to evaluate the global model with. Give Trainer an "
                "eval_dataset, or DiLoCo a function `evaluate`.", [learner_id],
            )  # fmt: skip
            return
        logger.info("[syncer · step %d] evaluation loss %.4f", message.outer_step, message.loss)
        evaluation = Evaluation(message.outer_step, message.loss, message.score)
        self._tape.record(events.Evaluation(learner_id=learner_id, **evaluation._asdict()))
        self.ledger.evaluations.append(evaluation)

    def _is_linked(self, learner_id: int) -> bool:
        member = self.rounds.members.get(learner_id)
        return member is not None and member.linked

    # -------------------------------------------------------------------------------------------- what Rounds wants

    def _tell(self, learner_id: int, message: ms.Message) -> None:
        self._do(self.rounds.handle(learner_id, message, time.monotonic()))

    def tick(self) -> None:
        self._do(self.rounds.tick(time.monotonic()))

    def poll(self) -> None:
        """Act on what the shards have reported. Call this after every event and at :meth:`wake_at`."""
        arrivals = self._take_reports()
        self._do(())
        for arrived in arrivals:
            self.ledger.bytes_received += arrived.num_bytes
            try:
                self._on_update(arrived)
            except MessageError as error:
                self._links.drop(arrived.learner_id, str(error))

    def _take_reports(self) -> list[sm.UpdateArrived]:
        """Commit finished merges and queue the resulting actions. Return the updates that await a decision."""
        self._on_committed(self._updates.poll())
        arrivals = []
        while self._shards.reports:
            match report := self._shards.reports.popleft():
                case sm.UpdateArrived():
                    arrivals.append(report)
                case sm.Merged():
                    self._on_committed([self._updates.commit(report)])
                case sm.Published():
                    self.ledger.bytes_sent += report.num_bytes
                case Reachable():
                    self._actions.extend(self.rounds.set_reachable(*report, time.monotonic()))
                case ShardLost():
                    self._updates.abandon(report.fragment_indices)
                    self._actions.extend(self.rounds.shard_lost(report.fragment_indices, time.monotonic()))
        return arrivals

    def _on_committed(self, merges: Iterable[events.Round]) -> None:
        for merge in merges:
            self._actions.extend(self.rounds.merged(merge.round, time.monotonic()))

    def _do(self, actions: Iterable[Action]) -> None:
        self._actions.extend(actions)
        while self._actions:
            action = self._actions.popleft()
            if isinstance(action, ms.Send):
                self._send(action)
            elif isinstance(action, AcceptUpdate):
                self._updates.accept(stale_anchor=action.stale_anchor)
            elif isinstance(action, RejectUpdate):
                self.ledger.account(action.learner_id).reject(action.reason, time.monotonic())
                self._tape.record(events.Late(learner_id=action.learner_id, reason=action.reason))
            elif isinstance(action, MergeRound):
                self._on_committed(self._updates.merge(action))
            elif isinstance(action, DiscardRound):
                self._updates.discard(action.round)
            else:
                self.save()
                if self.saved:  # else the syncer was stopped while a shard was missing
                    self._actions.extend(self.rounds.saved(time.monotonic()))

    def _send(self, action: ms.Send) -> None:
        message, payload = action.message, None
        if isinstance(message, ms.Released):
            payload = self.supply.final_buffers
        if isinstance(message, ms.Start):
            self._tape.record(events.Begin(learner_ids=list(action.learner_ids), outer_step=message.outer_step))
        if isinstance(message, ms.Publication):
            message = replace(message, num_participants=len(self.ledger.last_participants))
            if message.fragment_index in self.state.remote:
                self._shards.publish(action.learner_ids, message)
                return
            message, payload = self.state.fill(message)
            self.ledger.bytes_sent += len(action.learner_ids) * payload.numel()
        self._links.send(list(action.learner_ids), message, payload)

    # --------------------------------------------------------------------------------------------- what is left behind

    def wake_at(self, now: float) -> float:
        """When :meth:`look_after_checkpoints` or :meth:`tick` is wanted."""
        soon = self._saver.due_at if self._may_checkpoint() else math.inf
        if self._saver.is_writing:
            soon = now + _POLL_SECONDS
        if self._updates.owner.is_busy:
            soon = now + POLL_SECONDS
        return min(soon, self.rounds.wake_at if self.rounds.wake_at is not None else math.inf)

    def _may_checkpoint(self) -> bool:
        return self.rounds.has_values and self.rounds.phase in ("training", "draining") and not self._shards.is_saving

    def _begin_checkpoint(self) -> None:
        facts = self._facts()
        self._saver.begin(facts, self._shards.save(self.state, facts).result)

    def look_after_checkpoints(self, now: float) -> None:
        """Begin one if it is time; note what became of the last.

        Raises:
            DiLoCoError: the first one, without which nobody may train, could not be written.
        """
        try:
            path = self._saver.result()
        except DiLoCoError as error:
            if not self.rounds.has_values:
                raise
            self._tape.warn(str(error))
            return
        if path is not None:
            self._tape.record(events.Checkpoint(path=f"{path.parent.name}/{path.name}", coverage=self.data.coverage()))
            self._shards.checkpoint = path
            if not self.rounds.has_values:
                self._shards.begin(self.terms, self.state)
                self._do(self.rounds.saved(now))
        if self._may_checkpoint() and not self._saver.is_writing and self._saver.is_due(now):
            self._begin_checkpoint()

    def _facts(self) -> Facts:
        newest = max(version.outer_step for version in self.state.versions)  # t may be ahead of them
        assert self.terms.config.total_steps is not None
        return Facts(
            incarnation=self.rounds.incarnation,
            outer_step=min(newest, self.terms.config.total_steps),
            started=self.rounds.started,
            known_learners=sorted(who for who, member in self.rounds.members.items() if not member.left),
            accounts=[account.save() for account in self.ledger.accounts.values()],
            num_merges=self.ledger.num_merges,
            num_participants=self.ledger.num_participants,
            tape_bytes=self._tape.size_bytes,
            final=self.rounds.phase == "saving",
            running_statistics=sorted(self.supply.running),
            norms=self._updates.inspector.norms,
            evaluations=list(self.ledger.evaluations),
            bytes_received=self.ledger.bytes_received,
            bytes_sent=self.ledger.bytes_sent,
            data=self.data.snapshot(),
            coverage=self.data.coverage(),
        )

    def save(self) -> None:
        """The values of this moment, on disk; final ones at the end."""
        if self.saved or not self.supply.complete:
            return
        self._wait(lambda: not self._updates.is_merging and not self._shards.is_saving)
        with contextlib.suppress(DiLoCoError):  # the checkpoint in progress reads the live tensors
            self._shards.checkpoint = self._saver.result(wait=True) or self._shards.checkpoint
        if (remote := self._collect_shards()) is None:
            return
        if self.rounds.phase == "saving":
            self.state.settle()
            self.ledger.end()
            self.data.warn_if_unread()
        if warning := self.supply.settle({who: row.tokens_trained for who, row in self.ledger.accounts.items()}):
            self._tape.warn(warning)
        path = self._saver.write_now(self._facts(), self._tape, lambda: remote)
        self._shards.checkpoint = path
        self.saved = True
        self._tape.record(
            events.Checkpoint(path=f"{path.parent.name}/{path.name}", coverage=self.data.coverage()), durable=True
        )

    def _wait(self, is_done: Callable[[], bool]) -> None:
        """Let merges in flight finish, but start no new ones."""

        def check() -> bool:
            self._take_reports()
            return is_done()

        self._shards.wait(check)

    def _collect_shards(self) -> dict[int, RemoteFragment] | None:
        """Download the other shards' fragments. Return ``None`` if the syncer was stopped without all of them."""
        stopping, retry_at = self._tape.stopping, 0.0

        def may_try() -> bool:
            return stopping.is_set() or (self._shards.all_serving and time.monotonic() >= retry_at)

        while True:
            self._wait(may_try)
            if self._shards.all_serving:
                collected = self._shards.save(self.state, self._facts(), collect=True)
                self._wait(collected.done)
                if all(fragment.path for fragment in collected.result().values()):
                    return collected.result()
            if stopping.is_set():
                self._tape.warn(
                    "No model was exported, because not every syncer shard could deliver its fragments. All merges "
                    f"are on disk: resume the run with --syncer-shards {self.terms.config.syncer_shards}."
                )
                return None
            retry_at = time.monotonic() + _COLLECT_RETRY_SECONDS

    def published(self) -> PublishedTensors:
        """Return the published parameters by name. With several shards, :meth:`save` must have succeeded."""

        def read(index: int) -> Tensor:
            if index not in self.state.remote:
                return self.state.published[index]
            assert self._shards.checkpoint is not None
            return load_tensors(fragment_path(self._shards.checkpoint, index))["published"]

        return PublishedTensors(self.terms.layout, read)

    def close(self) -> None:
        """Stop background work and free the buffers of merges. Idempotent."""
        self._updates.owner.close()
        self._shards.close()

    def status(self, now: float) -> Status:
        is_over = self.rounds.phase == "finished"  # then they have left, and nothing is to be said of it
        members = {
            who: (member.state(now), "" if is_over else member.note(now)) for who, member in self.rounds.members.items()
        }
        if self._evaluator is not None and self._is_linked(self._evaluator) and not is_over:
            members[self._evaluator] = members[self._evaluator][0], "evaluates the global model"
        assert self.terms.config.total_steps is not None
        steps_per_second = self.ledger.rate("steps", self.outer_step, now)
        steps_left = self.terms.config.total_steps - self.outer_step
        status = self.ledger.status(members, now)
        status.coverage = self.data.coverage()
        for learner in status.learners:
            if (member := self.rounds.members.get(learner.learner_id)) and member.incarnation:
                learner.finished = member.finished  # unknown for a learner that left under an earlier syncer
        return msgspec.structs.replace(
            status,
            state=self._state_word(),
            syncer_restarts=self.rounds.incarnation - 1,
            outer_step=self.outer_step,
            total_steps=self.terms.config.total_steps,
            ends_in_seconds=steps_left / steps_per_second if steps_per_second else None,
            num_fragments=self.terms.config.num_fragments,
            eval_every=self.terms.config.eval_every,
            model_bytes=4 * self.terms.layout.num_parameters,
            effective_sync_every=round(self.rounds.effective_sync_every, 1),
            **self.rounds.waits_for(now),
        )

    def _state_word(self) -> str:
        if not self.rounds.started:
            return "waiting"
        is_deserted = not any(member.linked for member in self.rounds.members.values())
        phases = {"draining": "finishing", "saving": "finishing", "finished": "finished"}
        return phases.get(self.rounds.phase, "no learners" if is_deserted else "training")


def _norms(merges: Sequence[events.Round], num_fragments: int) -> list[list[float]]:
    """Of each fragment, per inner step of the updates that were merged."""
    norms: list[list[float]] = [[] for _ in range(num_fragments)]
    for line in merges:
        norms[line.fragment_index] += [update.norm / update.steps for update in line.participants]
    return norms


def _what_is_lost(lost: Sequence[events.Round], outer_step: int, num_fragments: int) -> str:
    tokens = sum(update.tokens for line in lost for update in line.participants) / num_fragments
    return (
        f"merges that are lost: {len(lost)}, of {tokens:,.0f} tokens. What they published is missing in the journal or "
        "torn: by a power cut, or because the run directory is a copy that was made while the run went on. It goes on "
        f"from step {outer_step} without them."
    )
