"""Rejects the updates of departing learners, and fails a wait for merges that nothing can end.

Every such wait has a deadline, so no other check would notice that it is in vain.
"""

import random
from typing import Any

from fault_simulation.checks.applicability import Check, applies
from fault_simulation.scheduler import Process, current_process, scheduler
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.learner.departure import Departure
from hf_diloco.protocol.learner.life_cycle import Leaving
from hf_diloco.protocol.learner.state import LearnerState
from hf_diloco.protocol.syncer.faults.detection import FaultDetector, Verdict
from hf_diloco.protocol.syncer.rounds import Rounds


class Departures:
    """Watches the learners of one simulation leave."""

    def reset(self, seed: int | str, rejection_chance: float) -> None:
        self._rng = random.Random(f"{seed} verdicts")
        self._rejection_chance = rejection_chance
        self._leaving: set[Process] = set()
        self._doomed: set[str] = set()  # the ids of updates
        self._syncers: dict[str, tuple[Process, Rounds]] = {}  # the latest of each run

    def observe(self, learner: Process, message: ms.Message) -> None:
        """Choose the updates to reject. A signalled learner may still send some before it says that it leaves."""
        if isinstance(message, ms.Leaving):
            self._leaving.add(learner)
            applies(Check.ANSWERED)
        is_departing = learner in self._leaving or learner.was_signalled
        if isinstance(message, ms.Update) and is_departing and self._rng.random() < self._rejection_chance:
            self._doomed.add(message.update_id)

    def install(self) -> None:
        """Wrap the protocol's methods. This lasts until the process exits."""
        classify, create, poll = FaultDetector.classify, Rounds.__init__, Departure.poll

        def classify_or_reject(detector: FaultDetector, who: int, update: ms.Update, *args: Any, **kwargs: Any) -> Any:
            verdict = classify(detector, who, update, *args, **kwargs)
            if verdict is None and applies(Check.REJECTED_DELIVERY, update.update_id in self._doomed):
                return Verdict("reject", "the simulation takes it for an outlier")
            return verdict

        def create_and_record(rounds: Rounds, *args: Any, **kwargs: Any) -> None:
            create(rounds, *args, **kwargs)
            self._syncers[_run_name()] = current_process(), rounds

        def poll_and_check(departure: Departure, *args: Any) -> Any:
            if departure._state.leaving in (Leaving.DRAINING, Leaving.MERGING) and departure.awaits_merges:
                self._check_answered(departure._state)
            return poll(departure, *args)

        FaultDetector.classify, Rounds.__init__, Departure.poll = classify_or_reject, create_and_record, poll_and_check

    def _check_answered(self, state: LearnerState) -> None:
        """Check that something is under way for each fragment whose merge a learner waits for."""
        if not state.link.is_up or state._reset or _run_name() not in self._syncers:
            return
        syncer, rounds = self._syncers[_run_name()]
        member = rounds.members.get(state._learner_id)
        if not syncer.is_alive or member not in rounds._departures.delivering():
            return
        if rounds.members.quorum() > 1 or member.discarded_steps == state.counters.steps:
            return  # Other learners may yet complete a quorum, or the order to discard the steps is on its way.
        for local, held in zip(state.fragments, member.fragments, strict=True):
            index = local.index
            is_learners_turn = local.ask or local.cut or local.shipped or local.arrival
            is_syncers_turn = index in member.to_merge or index in member.requests
            is_merge_due = index in rounds._due or held.version != rounds.current[index]
            if local.accounted_steps < state.counters.steps and not (
                is_learners_turn or is_syncers_turn or is_merge_due
            ):
                scheduler.fail(f"wait: {current_process().name} will get no answer about fragment {index}")


def _run_name() -> str:
    return current_process().name.partition("/")[0]


departures = Departures()
