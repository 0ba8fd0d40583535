"""The record of a whitened merge, which the protocol creates and a merge rule reads.

rules/default.py has the equations of damping, and protocol/syncer/damping/damper.py decides when it applies.
"""

from typing import NamedTuple


class Damping(NamedTuple):
    """The choices for a whitened merge. The event tape stores them, because they depend on timing."""

    rate_factor: float  # This is the mean c of the steps in its updates, or 1 if they were not damped.
    block_rows: int  # Matrices are whitened in blocks of at most this many rows.
    is_from_scratch: bool = False  # The run began with untrained weights.
    rate_share: float = 0.0  # The script's schedule was at this share of its peak, which is 0 if that is unknown.
