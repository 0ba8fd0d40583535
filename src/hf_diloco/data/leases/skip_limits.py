"""Decides whether a run has lost too much of its data to continue.

A share of what was read so far says little at the start of a run, so a few rows and batches are tolerated until the
size of the dataset is known. The number of files is known from the start.

If both limits are set, the run stops when either is exceeded. Bad rows that have stopped a run no longer count toward
the fraction, but still count toward `max_quarantined`.
"""

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.core.spans import positions_of, size_of
from hf_diloco.data.leases.catalog import span_of
from hf_diloco.data.leases.quarantine import Skipped
from hf_diloco.data.leases.skipping import file_of
from hf_diloco.data.leases.state import DatasetState, DataState

_DEFAULT_FRACTION = 0.01
_NUM_TOLERATED_ROWS = 100
_NUM_TOLERATED_BATCHES = 100


def exceeded_limit(config: SyncerConfig, state: DataState, dataset: str, item: Skipped | None = None) -> str | None:
    """Return the reason to stop the run and the remedy, or None if it may continue.

    Args:
        config: The settings of the run.
        state: The state of the ledger.
        dataset: The dataset that has new bad data.
        item: The batch or file that is about to be skipped, or None to judge the rows that were counted.
    """
    data = state.datasets[dataset]
    num_items = sum(len(one.quarantine.skipped) + one.quarantine.rows.num_bad for one in state.datasets.values())
    if config.max_quarantined is not None and num_items + (item is not None) > config.max_quarantined:
        return (
            f"it may skip no more bad data (max_quarantined={config.max_quarantined}). Fix the data or raise "
            "--max-quarantined"
        )
    fraction = _max_fraction(config)
    if item is None:
        excess = _excess_rows(data, fraction)
    elif item.is_batch:
        excess = _excess_batches(data, item, fraction)
    elif _is_last_of_its_source(data, item):
        return "no file of one source of the training stream can be read. Fix or remove that source"
    else:
        excess = _excess_files(data, item, fraction)
    return excess and f"{excess} (max_skipped_fraction={fraction:g}). Fix the data or raise --max-skipped-fraction"


def forgive_rows(config: SyncerConfig, data: DatasetState) -> None:
    """Discount the rows that stopped a run, or else the next bad row would stop it again after the data was fixed."""
    if _excess_rows(data, _max_fraction(config)):
        data.quarantine.rows.num_forgiven = data.quarantine.rows.num_bad


def _max_fraction(config: SyncerConfig) -> float:
    if config.max_skipped_fraction is not None:
        return config.max_skipped_fraction
    return _DEFAULT_FRACTION if config.max_quarantined is None else 1.0


def _excess_rows(data: DatasetState, fraction: float) -> str | None:
    rows = data.quarantine.rows
    num_bad = rows.num_bad - rows.num_forgiven
    if num_bad > fraction * rows.num_rows and (num_bad > _NUM_TOLERATED_ROWS or _is_size_known(data)):
        return f"{rows.num_bad:,} of the {rows.num_rows:,} rows read so far are bad"
    return None


def _excess_batches(data: DatasetState, item: Skipped, fraction: float) -> str | None:
    sizes = [size_of(one.fault.spans) for one in (*data.quarantine.skipped, item) if one.is_batch]
    num_bad = sum(sizes)
    num_read = data.num_trained + num_bad
    if len(sizes) > _NUM_TOLERATED_BATCHES and num_bad > fraction * num_read:
        return f"{num_bad:,} of the {num_read:,} examples read so far are in bad batches"
    # A stream or a custom sampler meets the same bad example again in each epoch.
    num_examples = max(data.spec.epoch_size or 0, num_read)
    if num_bad > fraction * num_examples and _is_size_known(data):
        return f"{num_bad:,} of {num_examples:,} examples are in bad batches"
    return None


def _excess_files(data: DatasetState, item: Skipped, fraction: float) -> str | None:
    assert data.catalog is not None
    components, file = data.catalog.components, file_of(data, item.fault)
    num_bad = sum(len(one.readable) for one in components) + (file.key not in components[file.component].readable)
    num_files = sum(one.num_shards for one in components)
    if num_bad > fraction * num_files:
        return f"{num_bad:,} of the stream's {num_files:,} files cannot be read"
    return None


def _is_size_known(data: DatasetState) -> bool:
    """Return whether a dataset has a length, or each of its sources has been read through once."""
    if data.catalog is None:
        return bool(data.spec.epoch_size or data.epoch_ends)
    starts = (span_of(number)[0] for number, one in enumerate(data.components) if data.catalog.newest in one.listed)
    return not data.read.missing([(start, data.catalog.epoch_stop(start)) for start in starts])


def _is_last_of_its_source(data: DatasetState, item: Skipped) -> bool:
    """Return whether skipping a file would leave its source without an example, for which readers would wait."""
    assert data.catalog is not None
    file = file_of(data, item.fault)
    source = data.catalog.components[file.component]
    readable = source.readable | {file.key: file.offsets[0][0]}
    indices = (index for listed in source.listed.values() for index in positions_of(listed))
    return all(readable.get(source.key(index)) == 0 for index in indices)
