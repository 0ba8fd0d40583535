"""Lets an adapter's run from before release 0.15 continue, which stores no running statistics of its base model."""

from collections.abc import Container, Mapping

_STATISTICS = (".running_mean", ".running_var", ".num_batches_tracked")


def without_unstored_statistics[Value](values: Mapping[str, Value], stored: Container[str]) -> dict[str, Value]:
    """Leave out the running statistics that a learner sends, but that the run has no place for."""
    return {name: value for name, value in values.items() if name in stored or not name.endswith(_STATISTICS)}
