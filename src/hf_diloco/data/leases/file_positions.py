"""The position map of a stream whose files can be read independently."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from itertools import chain

from hf_diloco.core.spans import Span, SpanQueue, Spans, SpanSet, size_of
from hf_diloco.data.leases.bookmark import write_files, write_position
from hf_diloco.data.leases.catalog import span_of, split_by_file
from hf_diloco.data.leases.coverage import Coverage, SourceCoverage
from hf_diloco.data.leases.file_leases import FileSupply, Followed
from hf_diloco.data.leases.matching import reordered
from hf_diloco.data.leases.positions import Demand, Offer, PositionMap
from hf_diloco.data.leases.state import DatasetState, Reader
from hf_diloco.protocol.data_records import (
    COMPONENT_SIZE,
    FILE_SIZE,
    MAX_OPEN_FILES,
    DataPlan,
    DataSpec,
    FileWant,
    Lease,
    Spare,
    base_of,
    rest_of_file,
)

_NUM_SPARE_FILES = 32  # per learner and source, for an outage of the syncer


class FilePositions(PositionMap):
    """Leases windows of files.

    Which reader follows which file is not stored. After a restart, the windows that the learners hold reveal it.
    """

    def __init__(self, data: DatasetState) -> None:
        super().__init__(data)
        assert data.catalog is not None
        self._catalog = data.catalog
        self._followed: dict[int, dict[tuple[int, int], Followed]] = {}  # by learner, then by reader and source
        self._lengths: defaultdict[int, dict[str, int]] = defaultdict(dict)  # by component, then by key
        self._has_files: set[int] = set()  # the learners that have the current list of files for their bookmark

    def join(self, learner_id: int, spec: DataSpec, readers: Mapping[int, Reader], num_learners: int) -> DataPlan:
        files = spec.shards
        assert files is not None
        if not self._catalog.knows(files.digest):
            self._has_files.clear()
        if reordered(self._catalog, files):  # which is admitted while no file is partly trained
            self.data.checks.clear()
        self._has_files.discard(learner_id)
        self._followed.pop(learner_id, None)
        readers[learner_id].shards, readers[learner_id].components = files.digest, files.component_numbers
        self._catalog.register(files, (one.shards for one in readers.values()))
        num_files = sum(size_of(one.listed.get(files.digest, ())) for one in self._catalog.components)
        num_open = min(max(num_files // (2 * num_learners * files.num_readers), 1), MAX_OPEN_FILES)
        return DataPlan(self.data.spec, num_open_shards=num_open)

    def offer(self, demand: Demand) -> Offer:
        learner_id, request = demand.learner_id, demand.request
        reader = demand.readers[learner_id]
        for position in request.file_ends:
            if position // COMPONENT_SIZE in reader.components:
                file = self._catalog.lease_of((rest_of_file(position),))
                self._lengths[file.component][file.key] = position - file.base
        self._followed.setdefault(learner_id, {})
        bases = {who: self._followed_bases(who, one) for who, one in demand.readers.items()}
        num_followers = Counter(chain.from_iterable(bases.values()))
        others = {who: set(own) for who, own in bases.items() if who != learner_id}
        leases: list[Lease] = []
        spare: list[Spare] = []
        revoked: list[Span] = []
        starts_pass_early = False
        num_readers = len({(who, index) for who in demand.readers for index, _ in self._followed.get(who, ())})
        for source, number in enumerate(reader.components):
            free = SpanSet(list(chain.from_iterable(self._free_within(span_of(number), reader, demand.taken))))
            unreadable = partial(self._close_unreadable, demand)
            supply = FileSupply(self._catalog, free, num_followers, self._lengths[number], unreadable, num_readers)
            leases += self._windows(supply, demand, source)
            revoked += supply.revoked
            starts_pass_early |= supply.starts_pass_early
            spare += self._spare_windows(supply, learner_id, source, others)
            spare += (Spare(lease._replace(component=source)) for lease in self._spare_files(supply, demand))
        is_scarce = any(len(own) < 2 for own in self._followed[learner_id].values())  # it has no file in reserve
        files = "" if learner_id in self._has_files else write_files(self.data)
        self._has_files.add(learner_id)
        bookmark = write_position(self.data) if files or request.wants_bookmark else ""
        return Offer(tuple(leases), tuple(spare), is_scarce, bookmark, files, starts_pass_early, tuple(revoked))

    def free(self, reader: Reader, taken: SpanSet) -> list[Span]:
        return self._free_within((0, len(self._catalog.components) * COMPONENT_SIZE), reader, taken)

    def drop(self, spans: Spans) -> None:
        for span in spans:  # the readers of a shared file each report its end
            self.data.close((span,), is_empty=True)

    def mark_trained(self, spans: Spans) -> None:
        for start, stop in self.data.trained.missing(spans):
            self._catalog.components[start // COMPONENT_SIZE].count_trained(self._catalog.epoch_of(start), stop - start)
        super().mark_trained(spans)

    def progress(self, taken: SpanSet, num_pending: Iterable[int]) -> int:
        return size_of(self.data.read) - self.data.num_empty  # windows beyond the end of a file make `taken` useless

    def coverage(self) -> Coverage:
        data, first = self.data, self._catalog.first_epoch()
        if first and not data.trained.missing(first):
            coverage = data.coverage(size_of(first) - data.num_empty_first, 0)
        else:
            coverage = data.coverage(None, None)
        return replace(coverage, sources=tuple(self._source_coverage()))

    def _source_coverage(self) -> Iterator[SourceCoverage]:
        catalog, trained = self._catalog, self.data.trained
        is_counted = sum(one.num_trained for one in catalog.components) == self.data.num_trained
        epochs = catalog.current_epochs(trained)
        for number, component in enumerate(catalog.components):
            first_untrained, _ = trained.missing([span_of(number)])[0]
            num_complete = catalog.epoch_of(first_untrained)
            yield SourceCoverage(
                name=component.name or str(number),
                num_files=size_of(component.listed.get(catalog.newest, ())),
                num_trained=component.num_trained if is_counted else None,
                num_passes=epochs[number] + 1 if trained.common([span_of(number)]) else 0,
                num_complete_passes=num_complete,
                num_ahead=sum(count for epoch, count in component.num_by_epoch.items() if epoch > num_complete),
            )

    def _followed_bases(self, learner_id: int, reader: Reader) -> list[int]:
        """Return the base of a file once for each reader of a learner that follows it."""
        if learner_id not in self._followed:
            return list({base_of(start) for start, _ in split_by_file(reader.held)})
        return [base for own in self._followed[learner_id].values() for base in own]

    def _close_unreadable(self, demand: Demand, base: int) -> Spans:
        """Return the positions of a file that a learner cannot read, and close those that no learner can."""
        catalog = self._catalog
        if catalog.is_listed(base, demand.readers[demand.learner_id].shards):
            rest = catalog.quarantined(base)
        else:
            rest = (rest_of_file(base),)
            lists = {catalog.newest, *(one.shards for one in demand.readers.values())}
            if any(catalog.is_listed(base, digest) for digest in lists):
                return rest
        if closed := tuple(demand.taken.missing(rest)):
            self.data.close(closed, is_empty=True)
            demand.taken.add(closed)
        return rest

    def _windows(self, supply: FileSupply, demand: Demand, source: int) -> Iterator[Lease]:
        """Lease windows of one source to each reader of a learner."""
        reader = demand.readers[demand.learner_id]
        positions = SpanSet.of([span_of(reader.components[source])])
        wants = [want for want in demand.request.file_wants if want.source == source]
        if wants:
            yield from self._trial_leases(positions.common(demand.trial(False)), wants[0], reader)
        for want in wants:
            followed = self._followed[demand.learner_id].setdefault((want.reader, source), {})
            held = tuple(positions.common(want.held))
            is_ending = want.max_examples < max(2 * want.num_examples, size_of(held))
            first = held[0][0] if held else supply.first_free
            is_overtaken = is_ending and first is not None and self._is_overtaken(first, positions, demand)
            serve = supply.serve_last if is_overtaken else supply.serve
            for lease in serve(want._replace(held=held), followed):
                yield _addressed(lease, want)

    def _is_overtaken(self, position: int, source: SpanSet, demand: Demand) -> bool:
        """Return whether another learner holds a later epoch of a source than that of a position."""
        later = [(self._catalog.epoch_stop(position), source.stop)]
        return any(other.held.common(later) for who, other in demand.readers.items() if who != demand.learner_id)

    def _spare_windows(
        self, supply: FileSupply, learner_id: int, source: int, others: Mapping[int, set[int]]
    ) -> Iterator[Spare]:
        """Offer each reader the rest of its files. ``others`` holds the files that each other learner follows."""
        for (reader, own_source), followed in self._followed[learner_id].items():
            for base, position in followed.items():
                if own_source == source and (rest := supply.ahead(base, position)):
                    turns = sorted([learner_id, *(who for who, bases in others.items() if base in bases)])
                    lease = self._catalog.lease_of(rest)._replace(component=source, reader=reader)
                    yield Spare(lease, turns.index(learner_id), len(turns))

    def _trial_leases(self, trial: list[Span], want: FileWant, reader: Reader) -> Iterator[Lease]:
        """Lease suspect positions. One window is enough to show whether the rest of a file can be read."""
        for _, lease in self._catalog.files_in(trial):
            if self._catalog.is_listed(lease.base, reader.shards):
                yield _addressed(lease._replace(offsets=SpanQueue(lease.offsets).take(want.num_examples)), want)

    def _spare_files(self, supply: FileSupply, demand: Demand) -> list[Lease]:
        """Return unopened files that no other learner is offered."""
        num_turns, turn = len(demand.readers), sorted(demand.readers).index(demand.learner_id)
        digest = demand.readers[demand.learner_id].shards
        leases = [
            self._catalog.lease_of((rest_of_file(base),))
            for base in supply.unopened(_NUM_SPARE_FILES * num_turns)
            if base // FILE_SIZE % num_turns == turn
            and self._catalog.is_listed(base, digest)
            and not self._catalog.quarantined(base)
        ]
        # Within an epoch, the files that connected learners are about to receive come last.
        return sorted(leases, key=lambda lease: (lease.epoch, -lease.base))


def _addressed(lease: Lease, want: FileWant) -> Lease:
    return lease._replace(component=want.source, reader=want.reader)
