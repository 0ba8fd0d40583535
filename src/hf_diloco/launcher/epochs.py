"""Keeps the value of `--epochs` in the run directory, for resuming and for the printed join commands."""

from __future__ import annotations

from hf_diloco.syncer.disk.run_directory import RunDirectory

_FILE = "epochs"


def stored_epochs(directory: RunDirectory) -> str:
    """Return the run's `--epochs`, or an empty string if the script sets its length."""
    path = directory.path / _FILE
    return path.read_text(encoding="utf-8").strip() if path.exists() else ""


def store_epochs(directory: RunDirectory, epochs: str) -> None:
    """Store the run's `--epochs`. An empty string removes it."""
    path = directory.path / _FILE
    if not epochs:
        path.unlink(missing_ok=True)
    elif epochs != stored_epochs(directory):
        path.write_text(epochs, encoding="utf-8")


def epochs_option(directory: RunDirectory) -> list[str]:
    """Return the `hf-diloco join` option that gives a learner the run's length."""
    epochs = stored_epochs(directory)
    return ["--epochs", epochs] if epochs else []
