"""Counts the rows of a stream that readers leave out, because decoding or preprocessing them raises."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from hf_diloco.core.spans import SpanSet
from hf_diloco.protocol.data_records import RowCount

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
