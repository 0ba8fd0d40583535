"""Attributes the failures of learners to the data that they were using, and arranges trials of that data.

The verdicts are stored in each dataset's :class:`~hf_diloco.data.leases.quarantine.Quarantine`.

Confirming a bad file takes a second learner's attempt. A batch that cannot be loaded costs one crash, or two with
several ranks. One that fails in the training step costs three crashes, or more if learners often fail for other
reasons. One that makes the parameters NaN or infinite costs three resets.
"""

from collections.abc import Callable, Collection

from hf_diloco.core.spans import SpanQueue, Spans, SpanSet
from hf_diloco.data.leases.quarantine import Skipped, Suspect
from hf_diloco.data.leases.skipping import find_retried, is_skipped
from hf_diloco.data.leases.state import DataState, Reader
from hf_diloco.protocol.data_records import FILE_SIZE, DataFault
from hf_diloco.protocol.messages import DataReport, DataRequest

_WATCHED_STEPS = 8  # how much of each open file is watched after its reader is lost
_MAX_TRIALS_PER_STEP = 4  # every trial is a chance for an unrelated failure to be blamed on the data
_MAX_LAST_SUSPECTS = 2  # see Blame._blame
_EXPLAINED = DataFault("lost", ())  # the attempt of a process that has reported why it ends


class Blame:
    """Follows what each learner process is attempting, and turns its failures into suspects. Performs no I/O.

    Args:
        state: The state of the ledger.
        has_free_data: Returns whether any data that is not suspect could be leased to a reader.

    Attributes:
        confirmed: Data that was found to be bad. The caller removes each item, and decides whether to skip it.
    """

    def __init__(self, state: DataState, has_free_data: Callable[[Reader], bool]) -> None:
        self.confirmed: list[Skipped] = []
        self._datasets, self._readers = state.datasets, state.readers
        self._has_free_data = has_free_data
        self._machines: dict[int, str] = {}
        self._attempts: dict[int, DataFault] = {}  # by learner, what is blamed if its process is lost

    def locate(self, learner_id: int, machine: str) -> None:
        """Record the machine on which a learner runs."""
        self._machines[learner_id] = machine

    def forget_attempt(self, learner_id: int) -> None:
        """Forget what a learner has announced, so that it is not blamed for a later failure."""
        self._attempts.pop(learner_id, None)

    def on_step(self, learner_id: int, spans: Spans) -> None:
        """Record that a learner has survived a step on the given positions."""
        if (attempt := self._attempts.get(learner_id)) and attempt.spans:
            self._attempts[learner_id] = attempt.within(SpanSet.of(spans).missing(attempt.spans))

    def on_report(self, learner_id: int, report: DataReport) -> None:
        """Record the attempt and the faults in a report, after its steps."""
        if not isinstance(report, DataRequest):
            if report.held is not None:  # the learner is leaving
                self.forget_attempt(learner_id)
            return
        reader = self._readers[learner_id]
        self.forget_attempt(learner_id)
        if report.attempt is not None and report.attempt.spans:
            self._attempts[learner_id] = report.attempt
        for fault in report.faults:
            if fault.spans:
                self._blame(learner_id, fault)
            if fault.spans and not fault.is_shard:
                reader.num_faults = 1 if self.confirmed else reader.num_faults + 1  # bad data explains earlier faults
                reader.fault_step = reader.unmerged[-1].step if reader.unmerged else min(reader.merged_until)
            if fault.is_fatal:
                self._attempts[learner_id] = _EXPLAINED

    def on_lost(self, learner_id: int) -> None:
        """Record that a process ended or stalled. One that left in good order holds no data and implicates none."""
        reader = self._readers[learner_id]
        data = self._datasets[reader.dataset]
        attempt = self._attempts.pop(learner_id, None)
        if attempt is not None and attempt.spans:
            self._blame(learner_id, attempt)
        elif attempt is not _EXPLAINED and reader.held:
            spans = tuple(reader.held)
            if data.catalog is not None:
                firsts = (shard.spans[0] for _, shard in data.catalog.files_in(spans))
                spans = tuple((start, min(stop, start + _WATCHED_STEPS * reader.step_size)) for start, stop in firsts)
            data.quarantine.watch(spans)

    def trial(self, learner_id: int, peers: Collection[int], taken: SpanSet, *, is_last: bool = False) -> Spans:
        """Return one batch of suspect data, or one suspect file, that a learner should try, if there is any.

        Args:
            learner_id: The learner that asks for data.
            peers: The active learners of its dataset.
            taken: The positions that are not free.
            is_last: Whether no other data is left for this learner.
        """
        reader = self._readers[learner_id]
        quarantine = self._datasets[reader.dataset].quarantine
        if reader.held.common(quarantine.withheld):
            return ()
        if reader.unmerged and not reader.is_healthy:
            is_last = False  # a failure before these steps are merged would lose them, and prove nothing
        for suspect in quarantine.suspects:
            is_ready = suspect.fault.is_shard or (reader.is_healthy and reader.num_records > suspect.trial_step)
            if (is_ready or is_last) and self._is_most_independent(learner_id, peers, suspect):
                free = SpanQueue(taken.missing(suspect.fault.spans))
                if free and (reader.is_healthy or not reader.failed_twice.common(free)):
                    size = max(suspect.fault.batch_size, reader.step_size // _MAX_TRIALS_PER_STEP)
                    return free.take(FILE_SIZE if suspect.fault.is_shard else size)
        return ()

    def _blame(self, learner_id: int, fault: DataFault) -> None:
        reader = self._readers[learner_id]
        data = self._datasets[reader.dataset]
        quarantine = data.quarantine
        if is_skipped(data, fault):
            return
        if earlier := find_retried(data, fault):
            self.confirmed.append(Skipped(reader.dataset, fault, tuple(sorted({*earlier.learner_ids, learner_id}))))
            return
        # At the end of the data, a new process has nothing else on which to show that it is healthy.
        has_few_suspects = len(quarantine.suspects) <= _MAX_LAST_SUSPECTS
        is_last = has_few_suspects and data.num_trained > 0 and not self._has_free_data(reader)
        # The report of a bad file needs no trained step as proof of health. A reader sends it only if it can read
        # other files, and those may hold too few examples for a step.
        is_healthy = reader.is_healthy or is_last or fault.is_shard
        at_step = reader.num_records if fault.is_fatal else 0
        suspect = quarantine.blame(fault, learner_id, at_step, is_healthy=is_healthy)
        if is_healthy and quarantine.is_confirmed(suspect, data.num_trained // reader.step_size):
            self.confirmed.append(Skipped(reader.dataset, suspect.fault, tuple(suspect.learner_ids)))

    def _is_most_independent(self, learner_id: int, peers: Collection[int], suspect: Suspect) -> bool:
        """Return whether no other learner is more independent of those that have failed on a suspect."""
        machines = {self._machines.get(who) for who in suspect.learner_ids}

        def dependence(who: int) -> tuple[bool, bool]:
            return who in suspect.learner_ids, self._machines.get(who) in machines

        return all(dependence(learner_id) <= dependence(who) for who in peers)
