"""Checks the run directory after `hf-diloco stop` has ended without an error."""

from fault_simulation.checks.marks import expect
from fault_simulation.world import Run
from hf_diloco.storage.saved_run import latest_run


def check_stopped(run: Run) -> None:
    """Check that the last checkpoint has every merge, unless the syncer has said that it wrote none."""
    if any("No new model was written" in text for text in run.syncer.process.output):  # A shard was missing.
        return
    if (saved := latest_run(run.directory)) is not None:
        later = [merge for merge in saved.history(run.directory.tape).merges if not saved.includes(merge)]
        expect(not later, f"stop: it succeeds, but the last checkpoint lacks {len(later)} merges")
