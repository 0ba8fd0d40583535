"""Excludes confirmed bad data from training, and gives unreadable files another chance after a resume.

A file is identified by its source and key, never by its name: after ``reshard()``, many parts have the same name.

A local file whose size has changed counts as a new file, and is read from its start.

With a large `gradient_accumulation_steps`, up to a quarter of the step is skipped with the bad batch. Learners skip
the same examples in other epochs; see data/readers/bad_examples.py.
"""

from hf_diloco.core.spans import Spans, SpanSet
from hf_diloco.data.leases.quarantine import Skipped
from hf_diloco.data.leases.state import DatasetState
from hf_diloco.protocol.data_records import FILE_SIZE, DataFault, Lease


def is_skipped(data: DatasetState, fault: DataFault) -> bool:
    """Return whether the data of a fault is already excluded. For a file, this holds in every epoch."""
    if fault.is_shard:
        file = file_of(data, fault)
        return file.offsets[0][0] >= _readable(data, file).get(file.key, FILE_SIZE)
    batches = (item.fault for item in data.quarantine.skipped if item.is_batch)
    return any(not SpanSet.of(batch.spans).missing(fault.spans) for batch in batches)


def bad_batches(data: DatasetState, num_known: int) -> tuple[Spans, ...]:
    """Return the skipped batches of a map-style dataset, without the first ``num_known``."""
    if data.spec.order == "stream":
        return ()
    return tuple(item.fault.spans for item in data.quarantine.skipped[num_known:])


def find_retried(data: DatasetState, fault: DataFault) -> Skipped | None:
    """Return the earlier verdict, if a fault concerns a file that was skipped before the run resumed."""
    return next((item for item in data.quarantine.retried if _is_same_file(data, item.fault, fault)), None)


def skip(data: DatasetState, item: Skipped) -> None:
    """Exclude bad data from training. A file that cannot be read stays excluded in later epochs."""
    quarantine, fault = data.quarantine, item.fault
    if fault.is_shard:
        file = file_of(data, fault)
        _readable(data, file)[file.key] = file.offsets[0][0]
        quarantine.retried = [one for one in quarantine.retried if not _is_same_file(data, one.fault, fault)]
        quarantine.unreadable.add(data.trained.missing(fault.spans))
    quarantine.skipped.append(item)
    quarantine.suspects = [suspect for suspect in quarantine.suspects if not is_skipped(data, suspect.fault)]
    data.close(fault.spans, is_empty=fault.is_shard)


def retry_files(data: DatasetState) -> None:
    """Free the skipped files, from the position at which they were skipped and in all future epochs."""
    quarantine = data.quarantine
    files = [item for item in quarantine.skipped if item.fault.is_shard]
    for item in files:
        file = file_of(data, item.fault)
        _readable(data, file).pop(file.key, None)
    data.reopen(tuple(quarantine.unreadable))
    quarantine.skipped = [item for item in quarantine.skipped if not item.fault.is_shard]
    quarantine.retried += files
    quarantine.unreadable = SpanSet()
    quarantine.is_retry_due = False


def forget_repaired(data: DatasetState, trained: SpanSet) -> None:
    """Stop listing the retried files that have now been trained on beyond the point at which they failed."""
    assert data.catalog is not None
    reached = {(file.component, file.key): file.offsets[-1][1] for _, file in data.catalog.files_in(trained)}
    for item in list(data.quarantine.retried):
        file = file_of(data, item.fault)
        if reached.get((file.component, file.key), 0) > file.offsets[0][0]:
            data.quarantine.retried.remove(item)


def file_of(data: DatasetState, fault: DataFault) -> Lease:
    """Return the file that a fault concerns, with the offsets that cannot be read."""
    assert data.catalog is not None
    return next(data.catalog.files_in(fault.spans))[1]


def _readable(data: DatasetState, file: Lease) -> dict[str, int]:
    assert data.catalog is not None
    return data.catalog.components[file.component].readable


def _is_same_file(data: DatasetState, first: DataFault, second: DataFault) -> bool:
    if not (first.is_shard and second.is_shard):
        return False
    one, other = file_of(data, first), file_of(data, second)
    return (one.component, one.key) == (other.component, other.key)
