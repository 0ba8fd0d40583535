"""Keeps ``torch.compile`` from following a script's compiled function into the learner."""

from collections.abc import Callable
from typing import Any, cast

import torch


def uncompiled[Function: Callable[..., Any]](function: Function) -> Function:
    """Run a function and all that it calls eagerly. This adds a frame, which the ``stacklevel`` of a warning counts.

    The compiler would otherwise trace the merging and the network code, and do so again whenever a counter changes. A
    function that passes on the script's own work, such as the optimizer's step, must not be decorated as a whole.
    """
    return cast(Function, torch.compiler.disable(function))  # type: ignore[no-untyped-call]
