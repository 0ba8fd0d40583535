"""Lets a loop join a run from before release 0.4, whose model lacks the parameters that were frozen at its start."""

from collections.abc import Callable

from hf_diloco.errors import LearnerRefusedError


def join_without_frozen[Joined](join: Callable[[], Joined], refusal: LearnerRefusedError) -> Joined:
    """Join again while those parameters are frozen, after the run has refused a model that includes them."""
    try:
        return join()
    except LearnerRefusedError:
        # Any other run now complains of the layout, which would hide its real reason.
        raise refusal from None
