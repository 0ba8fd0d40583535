"""Decides from the size of a model whether the syncer gives up something else to write less to its disk."""

# At this size and with steps of 1 s, a journal in bf16 takes 360 GB a day, about what a consumer SSD is rated for.
LARGE_MODEL_PARAMETERS = 50_000_000


def spares_disk(num_parameters: int) -> bool:
    """Return whether a run with this many trainable parameters could wear out the syncer's disk."""
    return num_parameters >= LARGE_MODEL_PARAMETERS
