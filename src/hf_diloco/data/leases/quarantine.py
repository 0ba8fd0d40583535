"""Decides which training data is bad, from the failures of the learners that read it.

| State | Entered when | Leased to |
|---|---|---|
| watched | A process that held it was lost, or its steps were rejected. | Anyone. Each use is announced first. |
| suspect | A learner reported an error on it, or was lost after announcing it. | A healthy learner, batch by batch. |
| skipped | It failed too often for a coincidence, the last time on a healthy learner. | No learner. |
| retried | It is a skipped file, and the run has resumed. | Anyone. One failure skips it again. |

Data leaves the quarantine when it is trained. A learner is healthy if it has trained other data since its last
failure, so a script that fails on every batch only collects suspects.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from hf_diloco.core.spans import Spans, SpanSet, size_of
from hf_diloco.protocol.data_records import FILE_SIZE, DataFault, RowCount

_MIN_FAILURES = 3
_MIN_SHARD_FAILURES = 2  # a kill cannot be mistaken for an error in reading a file
_MAX_SUSPECT_BATCHES, _MAX_SUSPECT_FILES = 64, 1024  # older ones are released
_EXPOSED_STEPS = 8  # steps during which an unrelated failure would be blamed on a suspect
_MAX_COINCIDENCE = 1e-3  # accepted probability that unrelated failures confirm a suspect
_TRIAL_STEPS = (64, 200)
_NUM_NAMED = 8  # examples in a message
_NO_ERROR = "The process ended or stalled without reporting an error. See the logs of the learners."
_MAX_LISTED_FILES = 1000  # the rows of further files are only counted


@dataclass
class BadRowsOfFile:
    """The bad rows of one file."""

    first: RowCount
    num_bad: int = 0
    learner_ids: list[int] = field(default_factory=list)


@dataclass
class BadRows:
    """The bad rows of one dataset. A row counts once per epoch, however often its file is read."""

    num_rows: int = 0  # good and bad
    num_bad: int = 0
    num_forgiven: int = 0  # bad rows that have stopped the run once, and no longer count towards the limit
    files: dict[str, BadRowsOfFile] = field(default_factory=dict)  # by name
    counted: SpanSet = field(default_factory=SpanSet)  # unread positions whose counts have arrived

    def add(self, learner_id: int, counts: Iterable[RowCount], read: SpanSet) -> None:
        """Add the counts that are new, given the positions that were ``read`` before their step.

        Readers work ahead of training, so a count arrives with the step that reads its position or an earlier one.
        """
        self.counted = SpanSet.of(read.missing(self.counted))
        for count in counts:
            if count.position in read or count.position in self.counted:
                continue
            self.counted.add([(count.position, count.position + 1)])
            self.num_rows += count.num_rows
            self.num_bad += count.num_bad
            if count.num_bad and (count.file in self.files or len(self.files) < _MAX_LISTED_FILES):
                listed = self.files.setdefault(count.file, BadRowsOfFile(count))
                listed.num_bad += count.num_bad
                listed.learner_ids = sorted({*listed.learner_ids, learner_id})


class Skipped(NamedTuple):
    """A batch or the rest of a file that is not trained on."""

    dataset: str
    fault: DataFault
    learner_ids: tuple[int, ...]  # that failed on it

    @property
    def is_batch(self) -> bool:
        return not self.fault.is_shard

    def __str__(self) -> str:
        fault = self.fault
        names = ", ".join([*fault.names[:_NUM_NAMED], *["..."] * (len(fault.names) > _NUM_NAMED)])
        what = f"a batch of {size_of(fault.spans):,} ({names})"
        if not self.is_batch:
            what = f"the rest of {names} at example {self._offset:,}"
        return f"{what}, on which learners {list(self.learner_ids)} failed: {fault.error or _NO_ERROR}"

    def to_line(self) -> dict[str, object]:
        """Return the entry of this item in the list that is written for the user."""
        fault = self.fault
        what: dict[str, object] = {"kind": "batch", "examples": fault.names}
        if not self.is_batch:
            what = {"kind": "file", "file": "".join(fault.names), "offset": self._offset}
        return {**what, "error": fault.error or _NO_ERROR, "dataset": self.dataset, "learner_ids": self.learner_ids}

    @property
    def _offset(self) -> int:
        return self.fault.spans[0][0] % FILE_SIZE


@dataclass
class Suspect:
    """Data that was in use during every one of a series of failures."""

    fault: DataFault
    learner_ids: list[int]
    num_failures: int
    at_step: int  # steps that the last process had completed, if the failure ended it

    @property
    def trial_step(self) -> int:
        """The number of steps that a process must have completed before it tries this data.

        A script that always fails at the same step never gets that far, and neither do processes that are killed often.
        """
        earliest, latest = _TRIAL_STEPS
        return max(min(self.at_step, latest), earliest if self.fault.kind == "lost" else 0)


@dataclass
class Quarantine:
    """The examples of one dataset that may have caused a failure, by the states in this module's table."""

    watched: SpanSet = field(default_factory=SpanSet)
    suspects: list[Suspect] = field(default_factory=list)
    skipped: list[Skipped] = field(default_factory=list)
    num_unrelated: int = 0  # failures that no suspect or skipped data accounts for
    rows: BadRows = field(default_factory=BadRows)
    unreadable: SpanSet = field(default_factory=SpanSet)  # the positions that were closed when files were skipped
    retried: list[Skipped] = field(default_factory=list)
    is_retry_due: bool = False  # the syncer has restarted, and no learner has joined since

    @property
    def num_lost_files(self) -> int:
        """The number of files that have failed and not been read since. A run may end before they are confirmed."""
        faults = [item.fault for item in self.skipped + self.retried] + [suspect.fault for suspect in self.suspects]
        return len({fault.names for fault in faults if fault.is_shard})

    @property
    def withheld(self) -> SpanSet:
        """The positions of all suspects."""
        return SpanSet.of(span for suspect in self.suspects for span in suspect.fault.spans)

    def announced(self, held: SpanSet) -> Spans:
        """Return the part of ``held`` that a learner must announce before it uses it."""
        spans = [span for suspect in self.suspects if not suspect.fault.is_shard for span in suspect.fault.spans]
        return tuple(held.common(SpanSet.of([*self.watched, *spans])))

    def watch(self, spans: Spans) -> None:
        """Record a failure that any of the given positions may have caused."""
        self.watched.add(spans)
        self.num_unrelated += 1

    def blame(self, fault: DataFault, learner_id: int, at_step: int, *, is_healthy: bool) -> Suspect:
        """Record a failure on specific positions, and return the suspect that it creates or narrows down."""
        for suspect in self.suspects:
            common = SpanSet.of(suspect.fault.spans).common(fault.spans)
            if common and suspect.fault.is_shard == fault.is_shard:
                suspect.fault = fault._replace(error=fault.error or suspect.fault.error).within(common)
                suspect.learner_ids = sorted({*suspect.learner_ids, learner_id})
                suspect.num_failures += is_healthy
                suspect.at_step = at_step
                if not is_healthy:  # the next process tries the others first, which may show that it is healthy
                    self.suspects.remove(suspect)
                    self.suspects.append(suspect)
                return suspect
        suspect = Suspect(fault, [learner_id], 1, at_step)
        if not fault.is_shard and (common := self.watched.common(fault.spans)):
            suspect = Suspect(fault.within(common), [learner_id], 2, at_step)
            self.num_unrelated = max(self.num_unrelated - 1, 0)
        self.suspects.append(suspect)
        alike = [one for one in self.suspects if one.fault.is_shard == fault.is_shard]
        if len(alike) > (_MAX_SUSPECT_FILES if fault.is_shard else _MAX_SUSPECT_BATCHES):
            self.suspects.remove(alike[0])
        return suspect

    def is_confirmed(self, suspect: Suspect, num_steps: int) -> bool:
        """Return whether a suspect is bad. This takes more failures if processes are often lost for other reasons.

        Args:
            suspect: One of :attr:`suspects`.
            num_steps: The number of steps that all learners together have trained.
        """
        if suspect.fault.is_shard:
            return suspect.num_failures >= _MIN_SHARD_FAILURES
        if suspect.fault.kind != "lost":
            return suspect.num_failures >= _MIN_FAILURES
        others = (other for other in self.suspects if other is not suspect and other.fault.kind == "lost")
        num_unrelated = self.num_unrelated + sum(other.num_failures for other in others)
        chance = min(_EXPOSED_STEPS * num_unrelated / max(num_steps, 1), 0.25)
        num_trials = suspect.num_failures - _MIN_FAILURES + 1
        return num_trials > 0 and chance**num_trials <= _MAX_COINCIDENCE

    def clear(self, spans: Spans) -> None:
        """Stop suspecting positions that were trained on."""
        self.watched.remove(spans)
        for suspect in list(self.suspects):
            rest = tuple(SpanSet.of(spans).missing(suspect.fault.spans))
            if rest == suspect.fault.spans:
                continue
            if rest and not suspect.fault.is_shard:
                suspect.fault = suspect.fault.within(rest)
            else:
                self.suspects.remove(suspect)
                self.num_unrelated += suspect.num_failures if suspect.fault.kind == "lost" else 0
