"""Writes `uploaded-best/` for a release: a finished run whose only learner has uploaded its best model.

Run it in an empty directory, with `CHECKOUT/src`, `tests`, `tests/integrations` and `tests/integrations/saving` in
PYTHONPATH.
"""

import tarfile
from pathlib import Path

from test_best_checkpoint import as_only_reader, selecting
from trainers import Run

OMITTED = ("run/lock", "run/address", "run/logs")


def main():
    run = Run(Path(), keep_checkpoints=1, rollback_window_seconds=0)
    run.train(as_only_reader(selecting(run, [0.9], max_steps=4)))
    assert (run.directory.evaluated / "uploaded").is_dir()
    Path("uploaded-best").mkdir()
    with tarfile.open("uploaded-best/run.tar.gz", "w:gz") as archive:
        archive.add("run", filter=lambda member: None if member.name in OMITTED else member)


if __name__ == "__main__":
    main()
