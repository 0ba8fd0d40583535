"""Decides whether two learners have the same dataset, and says where their datasets differ."""

import math
from collections.abc import Mapping

from hf_diloco.data.leases.state import DatasetState
from hf_diloco.protocol.data_records import ColumnSample, DataSample, DataSpec

_MAX_RELATIVE_ERROR = 0.02  # a few roundings to bf16, as in log probabilities that another GPU has computed
_MAX_SHARE_OF_SPREAD = 0.5  # independent draws of the same quantity differ by 1.4 times their spread
_NEGLIGIBLE_ERROR = 1e-5
_TOKEN_COLUMNS = ("input_ids", "chosen_ids", "completion_ids")


def find_dataset(datasets: Mapping[str, DatasetState], spec: DataSpec) -> str | None:
    """Return the name of the dataset that ``spec`` describes, among those that are not leased by file."""
    known = {name: data.spec for name, data in datasets.items() if data.catalog is None}
    for name in (spec.same_as, spec.alias, spec.dataset):  # A run may have stored no sample.
        if name in known:
            return name
    return next((name for name, other in known.items() if is_same_dataset(spec, other)), None)


def is_same_dataset(own: DataSpec, other: DataSpec) -> bool:
    """Return whether two datasets hold the same examples in the same order, however a machine stores them."""
    if own.sample is None or other.sample is None:
        return own.dataset == other.dataset
    return _sample_difference(own.sample, other.sample, "examples") is None


def is_edited_copy(own: DataSpec, other: DataSpec) -> bool:
    """Return whether two datasets differ, but have the same text at several places, as after removing an example.

    Only distinct tokenized examples count, because the corpora of two sites may well have equal labels or prompts.
    """
    first, second = own.sample, other.sample
    if first is None or second is None or first.partition != second.partition or first.rows == second.rows:
        return False
    has_tokens = any(column.name in _TOKEN_COLUMNS for column in first.columns)
    are_distinct = len({digest for _, digest in first.rows}) == len(first.rows)
    num_equal = sum(one == another for (_, one), (_, another) in zip(first.rows, second.rows, strict=False))
    # At equal sizes, the same places are sampled, so several differences mean that much of the data is new.
    if first.size == second.size and len(first.rows) - num_equal > 1:
        return False
    # The digests are short, so a single match may be a coincidence.
    return has_tokens and are_distinct and num_equal > 1


def describe_dataset(spec: DataSpec) -> str:
    """Describe a dataset in a few words."""
    size = "a stream" if spec.epoch_size is None else f"{spec.epoch_size // max(spec.num_copies, 1):,} {spec.unit}"
    return f"{size}, fingerprint {spec.dataset}"


def first_difference(own: DataSpec, other: DataSpec) -> str:
    """Describe the first way in which a dataset differs from another one, as a clause."""
    if (own.order == "stream") != (other.order == "stream"):
        return "only one of them is a stream"
    if own.shards is not None and other.shards is not None:
        return "they have no file in common, or files of the same name have other rows"
    if own.shards is not None or other.shards is not None:
        return "only one of them is read file by file"
    if own.sample is not None and other.sample is not None:
        unit = "files" if own.order == "stream" else "examples"
        return _sample_difference(own.sample, other.sample, unit) or "their fingerprints differ"
    if own.order == "stream":
        return "their first batches differ, which may be due to the batch size or the number of ranks or workers"
    return "their fingerprints differ"


def whole_difference(own: DataSpec, other: DataSpec) -> str | None:
    """Describe how the datasets differ from which two partitions were taken, if both are known and they do."""
    if own.whole is None or other.whole is None:
        return None
    return _sample_difference(own.whole, other.whole, "files" if own.order == "stream" else "examples")


def position_conflict(own: DataSpec, run: DataSpec) -> str | None:
    """Return why a learner that has the run's dataset would find other examples at its positions, if it would."""
    if own.order != run.order:
        return (
            f"This learner samples the training set in the order {own.order!r}, but the run uses {run.order!r}. Use "
            "the same sampler on every learner."
        )
    if _has_other_batches(own.sample, run.sample):
        return (
            "This learner's sampler cuts the training set into other batches than the run's. Batches that vary in size "
            "are assigned by their number, so examples would be skipped. Use the same token budget or batch size on "
            "every learner, and adapt the gradient accumulation instead. To change the run's batches, start a new run."
        )
    if own.can_regroup and (run.sample is None or is_same_dataset(own, run)):
        return None
    if not (own.generation_size or run.generation_size):
        return None
    if own.num_copies == run.num_copies and run.generation_size in (0, own.generation_size):
        return None
    return (
        f"This learner's dataloader repeats {_repetition(own)}, but the run's repeats {_repetition(run)}. Use the "
        "same generation batch size and gradient accumulation on every learner. With TRL, they may differ if the "
        "dataset is not streamed."
    )


def _has_other_batches(own: DataSample | None, run: DataSample | None) -> bool:
    if own is None or run is None or own.batch_ends is None or run.batch_ends is None:
        return False
    if bool(own.batch_ends) != bool(run.batch_ends):
        return True
    # The length of a sampler may depend on its seed, so one list can be shorter.
    return any(first != second for first, second in zip(own.batch_ends, run.batch_ends, strict=False))


def _repetition(spec: DataSpec) -> str:
    groups = f" in groups of {spec.generation_size // spec.num_copies}" if spec.generation_size else ""
    return f"its examples {spec.num_copies} times{groups}"


def _sample_difference(own: DataSample, other: DataSample, unit: str) -> str | None:
    if own.size != other.size:
        return f"it has {own.size:,} {unit} instead of {other.size:,}"
    other_columns = {column.name: column for column in other.columns}
    pairs = [(column, other_columns[column.name]) for column in own.columns if column.name in other_columns]
    unpaired = {column.name for column in own.columns} ^ other_columns.keys()

    # Tokens identify an example. Whether labels and masks are stored beside them depends on the library's release.
    if unpaired and not any(column.name in _TOKEN_COLUMNS for column, _ in pairs):
        return f"only one of them has the column {min(unpaired)!r}"
    if differing := [first.name for first, second in pairs if not _has_same_content(first, second)]:
        indices = [index for index, _ in set(own.rows) ^ set(other.rows)]
        place = "" if unpaired else f", first seen at example {min(indices, default=0):,}"
        return f"the column {differing[0]!r} differs{place}"
    if differing := [first.name for first, second in pairs if not _has_close_floats(first, second)]:
        return f"the numbers in the column {differing[0]!r} differ by more than rounding"
    if own.partition != other.partition:
        return "they are different partitions"
    if own.order != other.order:
        return "their samplers put the same examples in different orders"
    return None


def _has_same_content(first: ColumnSample, second: ColumnSample) -> bool:
    return first.digest in (second.digest, second.truncated_digest) or first.truncated_digest == second.digest


def _has_close_floats(first: ColumnSample, second: ColumnSample) -> bool:
    if len(first.projections) != len(second.projections):
        return False
    if not math.isclose(first.norm, second.norm, rel_tol=_MAX_RELATIVE_ERROR):
        return False
    tolerance = min(_MAX_RELATIVE_ERROR * first.norm, _MAX_SHARE_OF_SPREAD * first.spread)
    return math.dist(first.projections, second.projections) <= tolerance + _NEGLIGIBLE_ERROR * first.norm
