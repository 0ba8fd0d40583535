"""Hooks that every Python process of a learner needs, whether or not it trains."""

from __future__ import annotations

import functools
import os

from hf_diloco.integrations.autoattach.nested_launchers import limit_nested_launchers
from hf_diloco.integrations.autoattach.turns import take_turns_in_main_process_blocks
from hf_diloco.processes import lifecycle
from hf_diloco.processes.target import NUM_RANKS, Target


def begin_rank(target: Target) -> None:
    """Set up the process that the launcher started as a rank."""
    if int(os.environ.get("WORLD_SIZE") or 1) > 1:
        os.environ[NUM_RANKS] = os.environ["WORLD_SIZE"]
    if target.kind != "executable":  # an executable would never report its exit
        lifecycle.report(lifecycle.Kind.STARTED)
    install_process_hooks()


@functools.cache
def install_process_hooks() -> None:
    """Set up a rank or one of its child processes. Idempotent."""
    lifecycle.watch_exit()
    limit_nested_launchers()
    take_turns_in_main_process_blocks()
