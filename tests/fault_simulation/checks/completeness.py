"""Checks that what a finished run lacks follows from its stored facts alone."""

from fault_simulation.checks.marks import expect
from fault_simulation.world import Run
from hf_diloco.storage.saved_run import latest_run
from hf_diloco.storage.status_file import Status
from hf_diloco.syncer.status.builder import stored_status
from hf_diloco.syncer.status.completeness import assess
from hf_diloco.syncer.status.shortfall import describe_causes, left_out_lines


def check_completeness(run: Run) -> None:
    """Compare the last status with what a new syncer reads from the final checkpoint and the tape."""
    saved = latest_run(run.directory)
    history = saved.history_in(run.directory)
    if history.final:
        reported, stored = _lack(run.status()), _lack(stored_status(saved, history, saved.catalog(history), 0.0))
        expect(reported == stored, f"completeness: the syncer has found {reported}, and a new one finds {stored}")


def _lack(status: Status) -> list[object]:
    found = assess(status)
    causes = describe_causes(status, found.shortfall) if found.shortfall else []
    return [*left_out_lines(status), *causes, found.num_make_up_steps]
