"""The records of data distribution that travel in messages. :mod:`hf_diloco.data` explains the model.

Tapes store these records by the order of their fields, so new fields go last. Stored names say "shard" for a file.
"""

import base64
import hashlib
import math
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from typing import Literal, NamedTuple

from hf_diloco.core.spans import Span, Spans, positions_of

UNLIMITED = 1 << 52  # more positions or steps than any run has

Order = Literal["random", "sequential", "by_length", "sampler", "stream"]

BATCH_STREAM = "batches"  # begins the fingerprint of a stream that makes its own batches
FILE_SIZE = 1 << 30  # positions reserved for one file
COMPONENT_SIZE = FILE_SIZE << 24  # positions of one source; MAX_COMPONENTS of them fit the integers of a message
MAX_COMPONENTS = 128
MAX_OPEN_FILES = 8  # that a reader mixes; they share the size of the script's shuffle buffer
CONCLUSIVE = 3  # see Check
KEY_LENGTH = 8  # 48 bits, so two of 100,000 files collide with a probability of 2e-5


def file_key(name: str) -> str:
    """Return the identifier of the file with the given name, which must not depend on the other files."""
    return base64.urlsafe_b64encode(hashlib.blake2b(name.encode(), digest_size=6).digest()).decode()


def split_keys(keys: str) -> list[str]:
    """Split a concatenation of file keys."""
    return [keys[start : start + KEY_LENGTH] for start in range(0, len(keys), KEY_LENGTH)]


def base_of(position: int) -> int:
    """Return the first position of the file that ``position`` belongs to."""
    return position - position % FILE_SIZE


def rest_of_file(position: int) -> Span:
    """Return the positions of a file from ``position`` on."""
    return position, base_of(position) + FILE_SIZE


def buffer_per_file(buffer_size: int) -> int:
    """Return the part of a script's shuffle buffer that each file gets."""
    return max(buffer_size // MAX_OPEN_FILES, 1)


class FileOrder(NamedTuple):
    """What decides which rows of one file make the example at each offset.

    It does not depend on the content of the examples, because a script may tokenize or augment them differently.
    """

    source: int
    key: str
    buffer_sizes: tuple[int, ...] = ()  # of the shuffles, as the script gives them
    num_skipped: int = 0  # rows that `skip` holds out
    selection: str | None = ""  # a digest of what filters and packing do to its first rows; None if that is unknown


class FileList(NamedTuple):
    """Describes a stream whose files can be read independently.

    A *source* is one of the datasets that a learner mixes, numbered in the order of its script. The syncer assigns each
    a *component*, which is a range of positions that stays the same when the mixture changes.
    """

    family: str  # streams of different families never share positions
    keys: tuple[str, ...]  # for each source, the concatenated keys of its files; empty in a plan
    samples: tuple[tuple[str, str], ...] = ()  # "SOURCE:KEY" and content digest of a few files
    num_readers: int = 1  # ranks times DataLoader workers
    digest: str = ""  # set by the syncer, which then omits keys that it already has from the event tape
    epochs: tuple[int, ...] = ()  # set by the syncer: for each source, the epoch that new files are added to
    components: tuple[int, ...] = ()  # set by the syncer: for each source; empty if they are numbered alike
    version: int = 0  # of the keys and the shuffling within a file; a run keeps the one that it started with
    names: tuple[str, ...] = ()  # of each source, for the status
    weights: tuple[float, ...] = ()  # of each source
    num_prefetched: int = 0  # examples that a reader loads before they are trained on
    orders: tuple[FileOrder, ...] = ()  # of a few files

    @property
    def component_numbers(self) -> tuple[int, ...]:
        """The component of each source."""
        return self.components or tuple(range(len(self.keys)))

    @property
    def mixture(self) -> str:
        """Identifies the sources and their weights, whatever their order and their files are."""
        weights = self.weights or (1.0,) * len(self.keys)
        sources = sorted(zip(self.component_numbers, weights, strict=False))
        return " ".join(f"{number}:{weight / sum(weights):.3g}" for number, weight in sources if weight)

    def samples_of(self, source: int) -> dict[str, str]:
        """Return the content digests of a few files of one source, by key."""
        prefix = f"{source}:"
        return {name.removeprefix(prefix): digest for name, digest in self.samples if name.startswith(prefix)}

    def without_files(self) -> FileList:
        """Return the part of this description that the syncer sends to every learner."""
        return FileList(self.family, (), version=self.version)


class Lease(NamedTuple):
    """Assigns positions to a learner. In a stream of files, they are a *window* of one file in one epoch."""

    component: int  # the learner's number for the source
    key: str  # of the file
    epoch: int  # each source counts its own epochs
    offsets: Spans  # of the examples to read; a window may extend beyond the end of its file
    base: int = 0  # the position of offset 0
    reader: int | None = None  # the one among the learner's ranks and DataLoader workers that must read it

    @classmethod
    def of(cls, spans: Spans) -> Lease:
        """Return a lease of positions in a dataset that has no files."""
        return cls(0, "", 0, spans)

    @property
    def spans(self) -> Spans:
        """The leased positions."""
        return tuple((self.base + start, self.base + stop) for start, stop in self.offsets)

    def within(self, spans: Iterable[Span]) -> Lease:
        """Return a lease of other positions in the same file."""
        return self._replace(offsets=tuple((start - self.base, stop - self.base) for start, stop in spans))


class Spare(NamedTuple):
    """Free positions that a learner may read if the syncer does not answer. Learners take blocks of them in turn."""

    lease: Lease
    turn: int = 0
    num_turns: int = 1


class Need(NamedTuple):
    """Names one reader of a learner and one source that it reads."""

    reader: int
    source: int


class FileWant(NamedTuple):
    """Says how much of one source a reader should hold."""

    reader: int
    source: int
    num_examples: int
    num_open: int = 1  # files that it mixes
    num_files: int = 2  # including those that wait for an open one to end
    held: Spans = ()  # what it holds now
    preprocess_seconds: float = 0.0  # that the reader takes for an example; 0 until one of the learner's files ends
    train_seconds: float = 0.0  # that the learner takes for an example
    max_examples: int = UNLIMITED  # that it expects to read until the run ends


class FileEnd(NamedTuple):
    """The position from which a reader has found no more examples in a file."""

    position: int
    is_error: bool = False
    seconds: float = 0.0  # that reading and preprocessing the whole file took, if measured


FaultKind = Literal["lost", "load", "non_finite", "shard"]


class DataFault(NamedTuple):
    """Positions that were in use when a learner failed, or that would be if it were lost now.

    The kinds are: ``lost``, the process ends for any reason; ``load``, loading a batch raised; ``non_finite``, a step
    made the parameters NaN or infinite; and ``shard``, the rest of a file cannot be read.
    """

    kind: FaultKind
    spans: Spans  # ascending; empty if the data is not to blame
    names: tuple[str, ...] = ()  # of each position, or of the file
    error: str = ""
    batch_size: int = 1
    is_fatal: bool = True  # the process ends

    @property
    def is_shard(self) -> bool:
        return self.kind == "shard"

    def within(self, spans: Iterable[Span]) -> DataFault:
        """Return this fault, narrowed down to some of its positions."""
        spans = tuple(spans)
        if self.is_shard:
            return self._replace(spans=spans)
        names = dict(zip(positions_of(self.spans), self.names, strict=False))
        return self._replace(spans=spans, names=tuple(names[at] for at in positions_of(spans) if at in names))


class RowCount(NamedTuple):
    """The rows of a file that were preprocessed since its previous count.

    A bad row is left out and has no position. All readers of a file make the same counts at the same positions.
    """

    position: int  # of the example that followed these rows, or of the end of the file
    num_rows: int  # good and bad
    num_bad: int = 0
    file: str = ""  # if any were bad
    error: str = ""  # of the first bad row


class ColumnSample(NamedTuple):
    """A summary of one column of a dataset's sampled examples. See :mod:`hf_diloco.data.sources.sample`."""

    name: str
    digest: str  # of everything but its floats
    projections: tuple[float, ...] = ()  # of its floats
    norm: float = 0.0  # of its floats
    spread: float = 0.0  # their norm after subtracting the mean example
    truncated_digest: str = ""  # like `digest`, after the truncation that the collator applies, if it applies one


class DataSample(NamedTuple):
    """Identifies a dataset by a few of its examples."""

    size: int  # the number of examples, or of the files of a stream
    columns: tuple[ColumnSample, ...]  # sorted by name
    rows: tuple[tuple[int, str], ...]  # the index and a short digest of each example, to name one that differs
    order: str = ""  # a digest of the order of a custom sampler, without the copies that it makes
    partition: int | None = None  # from shard_dataset
    # If the positions of a custom sampler are whole batches, these are the examples up to some of those batches. The
    # tuple is empty if its positions are examples. It is None for other samplers, and if it is unknown.
    batch_ends: tuple[int, ...] | None = None


class DataSpec(NamedTuple):
    """Describes a learner's training data. If learners share a dataset, the first to join sets the sampling order."""

    dataset: str  # fingerprint of the length and sampled content
    order: Order
    epoch_size: int | None  # examples per epoch, after drop_last; None for a stream without a length
    step_size: int  # examples per optimizer step, over all ranks
    seed: int = 0
    num_epochs: float | None = None  # None if the script gives its length in steps
    start: int = 0  # positions already trained in the checkpoint that this learner resumes from
    num_workers: int = 0  # DataLoader workers of a stream
    worker_batch_size: int = 1  # examples that each worker yields in its turn
    alias: str = ""  # the fingerprint with unrounded floats, if it differs; a run may know it by either
    shards: FileList | None = None  # of a stream; in a plan, set only if the run leases it by file
    num_copies: int = 1  # positions per example, for a sampler that repeats each example
    block_size: int = 0  # if set, leases are multiples of it instead of step_size
    sample: DataSample | None = None  # None for a stream of batches, in a plan, and if the run has stored none
    generation_size: int = 0  # positions of the batches that repeat the same prompts; see data/sources/generations.py
    can_regroup: bool = False  # the learner can make its generations from any prompts; in a plan, that it must
    same_as: str = ""  # set by the syncer: the dataset of the run that the user has declared this one to be
    is_own: bool = False  # see `Hello.has_own_data`
    whole: DataSample | None = None  # of the dataset that shard_dataset has divided, if all learners must have it

    def in_units_of(self, run: DataSpec) -> DataSpec:
        """Count a learner's prompts with as many positions each as the run does."""
        if not self.can_regroup or self.num_copies == run.num_copies:
            return self

        def scaled(count: int) -> int:
            return math.ceil(count * run.num_copies / self.num_copies)

        return self._replace(
            epoch_size=self.epoch_size and scaled(self.epoch_size),
            step_size=scaled(self.step_size),
            start=scaled(self.start),
            num_copies=run.num_copies,
            block_size=scaled(self.block_size),
            generation_size=scaled(self.generation_size),
        )

    @property
    def unit(self) -> str:
        """What the positions count. Batches that vary in size, or that a stream makes, are assigned as a whole."""
        counts_batches = self.dataset.startswith(BATCH_STREAM) or (self.sample is not None and self.sample.batch_ends)
        return "batches" if counts_batches else "examples"

    def position_after(self, num_steps: int) -> int:
        """Return the number of examples that a single learner reads in ``num_steps`` steps."""
        if self.epoch_size is None:
            return num_steps * self.step_size
        epochs, steps = divmod(num_steps, math.ceil(self.epoch_size / self.step_size))
        return epochs * self.epoch_size + steps * self.step_size

    def steps_until(self, position: int) -> int:
        """Return the number of full steps that a single learner completes while reading ``position`` examples."""
        assert self.epoch_size is not None
        epochs, offset = divmod(position, self.epoch_size)
        return epochs * math.ceil(self.epoch_size / self.step_size) + offset // self.step_size

    @property
    def limit(self) -> int:
        """The total number of examples to train on. As in Trainer, a fractional epoch is rounded up to whole steps."""
        if self.num_epochs is None or self.epoch_size is None:
            return UNLIMITED
        return self.position_after(math.ceil(self.num_epochs * self.steps_until(self.epoch_size)))

    def epoch_at(self, position: int, epoch_ends: Sequence[int] = ()) -> tuple[int, Span]:
        """Return the index and range of the epoch containing ``position``. ``epoch_ends`` is only used for streams."""
        if self.order == "stream":
            epoch = bisect_right(epoch_ends, position)
            start = epoch_ends[epoch - 1] if epoch else 0
            return epoch, (start, epoch_ends[epoch] if epoch < len(epoch_ends) else UNLIMITED)
        assert self.epoch_size is not None
        epoch = position // self.epoch_size
        return epoch, (epoch * self.epoch_size, (epoch + 1) * self.epoch_size)


class Allotment(NamedTuple):
    """Ranges of examples to queue in a learner's dataloader. They are recorded so that batches can be replayed."""

    spans: Spans
    progress: int  # positions that the whole run has read
    schedule_step: int  # step of the learning-rate schedule, in an epoch-based run
    num_readers: int = 1  # learners that share the dataset
    shards: tuple[Lease, ...] = ()  # instead of spans, for a stream that is leased by file
    is_watched: bool = False  # the dataloader now holds data that may have caused a failure
    revoked: Spans = ()  # positions of earlier windows that the readers must not read


class Check(NamedTuple):
    """A digest of data on which all learners must agree.

    Content may differ although the positions are right, as after a random augmentation. So a learner is known to read
    other examples only when the weights of the checks that it fails in a row add up to ``CONCLUSIVE``.
    """

    key: int
    digest: int
    weight: int = 0


class StepData(NamedTuple):
    """A record of the examples used by one optimizer step."""

    step: int  # inner steps that the process has completed, including this one
    spans: Spans
    allotments: tuple[Allotment, ...] = ()  # made since the previous step, for replay
    num_padded: int = 0  # examples read again to fill a batch
    dropped: Spans = ()  # left out by drop_last, or beyond the end of a file
    checks: tuple[Check, ...] = ()
    rows: tuple[RowCount, ...] = ()  # of a stream that is leased by file
    skipped: Spans = ()  # left out, because their examples were in a bad batch of another epoch


class DataPlan(NamedTuple):
    """Data loading settings that the syncer sends to a learner when it joins."""

    spec: DataSpec  # from the first learner with this dataset; num_epochs is None unless the run is epoch-based
    epoch_ends: tuple[int, ...] = ()
    script: tuple[Allotment, ...] | None = None  # in a replay: the allotments of the recorded process
    num_open_shards: int = 0  # the most files that one reader may mix, so that enough are left for the others
    furthest_position: int = 0  # Learners have read up to here at most, counting steps that the run has lost.

    def for_learner(self, own: DataSpec) -> DataSpec:
        """Return a learner's description of the data in the positions of the run."""
        return own.in_units_of(self.spec) if self.spec.can_regroup else own._replace(can_regroup=False)
