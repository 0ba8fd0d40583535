"""Functions that the syncer no longer calls."""

from __future__ import annotations

from pathlib import Path

from torch import Tensor

from hf_diloco.storage import events
from hf_diloco.storage.journal import read_entry
from hf_diloco.storage.run_spec import RunSpec


def read_difference(directory: Path, line: events.Round) -> Tensor | None:
    """Read a merge's parameter difference from the journal. Return ``None`` if it is missing or truncated."""
    return read_entry(directory, line.journal, line.bytes_published)


def unsharded_data_warning(first: int, second: int) -> str:
    """Build a warning about unpartitioned data."""
    return (
        f"The data of learners {first} and {second} is neither distributed nor sharded. If they have the same "
        "dataset, they repeat each other's work. Give each its own data with {learner_id} in the program's arguments, "
        "or with shard_dataset in your own script. Ignore this if you split the data yourself."
    )


def with_steps(run_spec: RunSpec, total_steps: int, *, is_explicit: bool = False) -> RunSpec:
    """Return the description of a run by steps with another number of steps."""
    return run_spec.with_length(total_steps, is_explicit=is_explicit)


def with_epochs(run_spec: RunSpec, num_epochs: float) -> RunSpec:
    """Return the description of a run by epochs with another number of epochs."""
    return run_spec.with_length(num_epochs)
