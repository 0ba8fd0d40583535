"""Messages that distribute the training data."""

from hf_diloco.core.spans import Spans
from hf_diloco.protocol.data_records import DataFault, FileWant, Lease, Spare, StepData
from hf_diloco.protocol.messages.base import Message


class DataReport(Message):
    """Reports the data used by a learner's latest steps. It is sent before the updates that include those steps."""

    first_record: int  # `steps[0]` has this index among all records of this process.
    steps: tuple[StepData, ...] = ()
    held: Spans | None = None  # These leased positions are not read yet. `None` means that they are unchanged.
    epoch_ends: tuple[int, ...] = ()  # This is set when the learner finds a new end of an epoch in a stream.
    is_settled: bool = False  # No step is left to merge.
    settled_until: int = 0  # All inner steps up to this one are merged or discarded.


class DataRequest(DataReport):
    """A data report that also requests more training data. Each learner has at most one request in flight."""

    number: int
    num_wanted: int  # The learner asks for this many positions.
    is_waiting: bool = False  # The learner is out of data and its last lease was empty.
    file_wants: tuple[FileWant, ...] = ()  # For a stream of files, this replaces `num_wanted`.
    file_ends: tuple[int, ...] = ()  # Files have ended at these positions since the last request.
    wants_bookmark: bool = False
    attempt: DataFault | None = None  # These watched positions are in use, and are blamed if the process is lost.
    faults: tuple[DataFault, ...] = ()  # These faults have occurred since the last request.
    fails_on_parts: bool | None = None  # The process ends with an error that shows this, or shows the opposite.
    step_size: int = 0  # The learner now reads up to this many positions per step. With 0, that is unchanged.
    step_fill: float = 1.0  # Its average step has this share of them.
    num_bad_batches: int = 0  # It has received this many `DataLease.bad_batches` on its present connection.


class DataLease(Message):
    """Assigns ranges of training examples to a learner, in reply to a :class:`DataRequest`."""

    number: int
    leases: tuple[Lease, ...]  # These are for this learner alone.
    is_scarce: bool  # The free positions or files are running out.
    spare: tuple[Spare, ...]  # The learner may read these if the next lease is late.
    readers: tuple[int, ...]  # These learners share the dataset.
    progress: int  # They have read this many positions.
    num_resolved: int  # The learner need not send this many of its records again.
    is_complete: bool  # The run has completed its epochs.
    revoked: Spans = ()  # The learner must no longer read these positions that it holds.
    watched: Spans = ()  # These held positions may have caused a failure. See `DataRequest.attempt`.
    bookmark: str = ""  # On request, this is the first line of the run's bookmark. See data/leases/bookmark.py.
    bookmark_files: str = ""  # This is its second line, if that has changed.
    starts_pass_early: bool = False  # A reader leaves the rest of a pass to others; see data/leases/file_leases.py.
    # The run has quarantined these batches of a map-style dataset, so the learner skips their examples in every epoch.
    # Those that it has already received are left out. See `DataRequest.num_bad_batches`.
    bad_batches: tuple[Spans, ...] = ()

    @property
    def spans(self) -> Spans:
        """The leased positions."""
        return tuple(span for lease in self.leases for span in lease.spans)


class TrainedExamples(Message):
    """Reports a sample of the examples that a learner has trained on since its previous report."""

    digests: tuple[int, ...]  # The sample holds every digest that is below `limit`.
    limit: int
    is_verified: bool = False  # It leases data that the syncer does not shuffle, and a position fixes the example.
