"""Hooks installed in every Python process of a learner, including processes that do not train."""

import functools
import logging
import os

from hf_diloco.integrations.autoattach.nested_launchers import limit_nested_launchers
from hf_diloco.integrations.autoattach.single_rank import supply_rank_variables_on_demand
from hf_diloco.integrations.autoattach.turns import take_turns_in_main_process_blocks
from hf_diloco.integrations.shared.setup.run_date import use_run_date
from hf_diloco.integrations.shared.tracker_runs import prepare_trackers
from hf_diloco.processes import lifecycle
from hf_diloco.processes.output import WARNING_PREFIX
from hf_diloco.processes.target import NUM_RANKS, Target
from hf_diloco.processes.terminal import show


def begin_rank(target: Target) -> None:
    """Report to the launcher that this rank has started, and install the per-process hooks."""
    if int(os.environ.get("WORLD_SIZE") or 1) > 1:
        os.environ[NUM_RANKS] = os.environ["WORLD_SIZE"]
    if target.kind != "executable":  # an executable would never report its exit
        lifecycle.report(lifecycle.EventKind.STARTED)
    prepare_trackers()
    install_process_hooks()


@functools.cache
def install_process_hooks() -> None:
    """Install the hooks for exits, warnings, launchers, ranks, the date and ``main_process_first()``. Idempotent."""
    lifecycle.watch_exit()
    limit_nested_launchers()
    supply_rank_variables_on_demand()
    take_turns_in_main_process_blocks()
    use_run_date()
    logging.getLogger("hf_diloco").addHandler(_WarningMarker(logging.WARNING))


class _WarningMarker(logging.Handler):
    """Prefixes the warnings of hf-diloco, so that the launcher finds them however the script formats its log."""

    def emit(self, record: logging.LogRecord) -> None:
        record.msg = f"{WARNING_PREFIX}{record.msg}"
        if logging.lastResort and not logging.getLogger().handlers:  # `logging` uses it only if there is no handler
            show(self.format(record))
