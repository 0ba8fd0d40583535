"""Stores the `--epochs` value in the run directory so that resumed runs and joining learners can reuse it."""

from hf_diloco.storage.files import exists, write_whole
from hf_diloco.storage.run_directory import RunDirectory


def stored_epochs(directory: RunDirectory) -> str:
    """Return the stored `--epochs` value, or an empty string if the script determines the training length."""
    return directory.epochs.read_text(encoding="utf-8").strip() if exists(directory.epochs) else ""


def store_epochs(directory: RunDirectory, epochs: str) -> None:
    """Save the `--epochs` value in the run directory. An empty string deletes the stored value."""
    if not epochs:
        directory.epochs.unlink(missing_ok=True)
    elif epochs != stored_epochs(directory):
        write_whole(directory.epochs, epochs)


def epochs_option(directory: RunDirectory) -> list[str]:
    """Return the `--epochs` arguments for `hf-diloco join`, or an empty list if the run does not set them."""
    epochs = stored_epochs(directory)
    return ["--epochs", epochs] if epochs else []
