"""The state of data distribution that is saved in checkpoints."""

from collections.abc import Iterable
from dataclasses import dataclass, field

from hf_diloco.core.spans import Span, Spans, SpanSet, size_of
from hf_diloco.data.leases.catalog import Catalog, Component, span_of
from hf_diloco.data.leases.coverage import Coverage
from hf_diloco.data.leases.epoch_progress import EpochProgress
from hf_diloco.data.leases.quarantine import Quarantine
from hf_diloco.protocol.data_records import CONCLUSIVE, FILE_SIZE, Check, DataSpec, StepData

_MAX_CHECKS = 1024


@dataclass
class Reader:
    """Tracks the examples that a learner's current process has been assigned or has read."""

    incarnation: str
    dataset: str
    step_size: int
    merged_until: list[int]  # by fragment, the last inner step that is merged
    held: SpanSet = field(default_factory=SpanSet)  # leased and not yet read
    unmerged: list[StepData] = field(default_factory=list)
    num_records: int = 0
    read_until: int = 0  # the position after its latest step
    discarded_steps: SpanSet = field(default_factory=SpanSet)  # missing from the merges of some fragment
    failed_once: SpanSet = field(default_factory=SpanSet)  # positions of discarded steps
    failed_twice: SpanSet = field(default_factory=SpanSet)  # not leased to it again, so a broken learner stops
    shards: str = ""  # digest of its list of files
    has_trained: bool = False  # one of its steps has been merged in every fragment
    num_faults: int = 0  # since the last such step
    fault_step: int = 0  # the step of its latest fault
    components: tuple[int, ...] = ()  # of each of its sources
    has_retried: bool = False  # it was given `failed_twice` once more, and none of its steps has been merged since
    block_size: int = 0  # see DataSpec.block_size
    step_fill: float = 1.0  # see DataRequest.step_fill
    mixture: str = ""  # see FileList.mixture
    failed_weight: int = 0  # of the checks that it has failed in a row
    has_failed_check: bool = False  # of any weight

    @property
    def reads_other_examples(self) -> bool:
        """Whether the process has found other examples than an earlier reader at the same positions."""
        return self.failed_weight >= CONCLUSIVE

    @property
    def mean_step_size(self) -> float:
        """The positions of an average step."""
        return max(self.step_fill * self.step_size, 1.0)

    @property
    def is_healthy(self) -> bool:
        """Whether the process has trained since its last fault, so that a further failure implicates the data."""
        return self.has_trained and not self.num_faults


@dataclass
class DatasetState:
    """The reading and training progress of one dataset."""

    spec: DataSpec
    learner_ids: list[int] = field(default_factory=list)
    trained: SpanSet = field(default_factory=SpanSet)  # includes the skipped and empty positions
    read: SpanSet = field(default_factory=SpanSet)
    dropped: SpanSet = field(default_factory=SpanSet)
    num_repeated: int = 0
    epoch_ends: tuple[int, ...] = ()
    num_skipped: int = 0
    num_empty: int = 0  # positions beyond the end of a file, or in a file that was removed
    num_empty_first: int = 0  # those of the first epoch
    catalog: Catalog | None = None  # of a stream that is leased by file
    quarantine: Quarantine = field(default_factory=Quarantine)
    checks: dict[int, int] = field(default_factory=dict)  # the latest of StepData.checks
    is_consistent: bool = True  # no check has differed
    first_mixture: str = ""
    is_closed: bool = False  # The run was extended with other data, and no reader of this has joined since.

    @property
    def num_trained(self) -> int:
        return size_of(self.trained) - self.num_skipped - self.num_empty

    @property
    def components(self) -> list[Component]:
        return self.catalog.components if self.catalog else []

    def close(self, spans: Spans, *, is_empty: bool) -> None:
        """Exclude positions from training, either because they hold no example or to skip them."""
        new = self.trained.missing(spans)
        if is_empty:
            self.num_empty += size_of(new)
            self.num_empty_first += self._num_in_first_epoch(new)
        else:
            self.num_skipped += size_of(new)
        self.trained.add(new)
        self.read.add(new)
        self.quarantine.clear(spans)

    def reopen(self, spans: Spans) -> None:
        """Free positions that were closed as empty."""
        self.num_empty -= size_of(spans)
        self.num_empty_first -= self._num_in_first_epoch(spans)
        self.trained.remove(spans)
        self.read.remove(spans)

    def _num_in_first_epoch(self, spans: Iterable[Span]) -> int:
        return size_of(SpanSet.of(self.catalog.first_epoch() if self.catalog else ()).common(spans))

    def has_partly_trained_file(self, component: int) -> bool:
        """Return whether a reader would continue a file of a component from some offset."""
        return any(edge % FILE_SIZE for span in self.trained.common([span_of(component)]) for edge in span)

    def compare(self, reader: Reader, checks: tuple[Check, ...]) -> None:
        """Compare a reader's digests of the data with those that were reported earlier."""
        for key, digest, weight in checks:
            if reader.reads_other_examples:  # The remaining readers must not be held to its digests.
                return
            if key not in self.checks:
                self.checks[key] = digest
            elif self.checks[key] != digest:
                self.is_consistent = False
                reader.has_failed_check = True
                reader.failed_weight += weight
            elif weight:
                reader.failed_weight = 0
            if len(self.checks) > _MAX_CHECKS:
                del self.checks[next(iter(self.checks))]

    def epoch_span(self, position: int) -> Span:
        return self.spec.epoch_at(position, self.epoch_ends)[1]

    def unread(self, span: Span) -> int:
        return size_of(self.dropped.missing(self.trained.missing([span])))

    def coverage(self, size: int | None, num_unread: int | None) -> Coverage:
        """Return the counts of this dataset, given the positions in an epoch and the unread ones."""
        copies = self.spec.num_copies
        return Coverage(
            dataset=self.spec.dataset,
            learner_ids=tuple(self.learner_ids),
            num_examples=size and size // copies,
            num_trained=self.num_trained // copies,
            num_repeated=self.num_repeated // copies,
            num_unread=num_unread and -(-num_unread // copies),
            num_skipped=-(-self.num_skipped // copies) + self.quarantine.rows.num_bad,
            num_skipped_files=self.quarantine.num_lost_files,
            is_known=self.is_consistent,
            unit=self.spec.unit,
        )


@dataclass
class DataState:
    """The data distribution state that is saved in checkpoints."""

    datasets: dict[str, DatasetState] = field(default_factory=dict)
    readers: dict[int, Reader] = field(default_factory=dict)
    progress: EpochProgress = field(default_factory=EpochProgress)

    def set_epochs(self, num_epochs: float | None, *, has_new_data: bool = False) -> None:
        """Give the datasets of the current stage a new length. If the run continues on new data, close them instead."""
        for data in self.datasets.values():
            data.is_closed |= has_new_data
            if not data.is_closed:
                data.spec = data.spec._replace(num_epochs=num_epochs)
