"""Lets a loop join a run from before release 0.4, whose model lacks the parameters that were frozen at its start."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from hf_diloco.errors import LearnerRefusedError

_Joined = TypeVar("_Joined")


def join_without_frozen(join: Callable[[], _Joined], refusal: LearnerRefusedError) -> _Joined:
    """Join again while those parameters are frozen, after the run has refused a model that includes them."""
    try:
        return join()
    except LearnerRefusedError:
        # Any other run now complains of the layout, which would hide its real reason.
        raise refusal from None
