"""Separates the ``save_state`` checkpoints of learners that save to the same path.

Each learner saves its state to ``PATH/learner-N-state``, and can restart from the state of any learner.

``load_state`` also accepts a checkpoint that was saved without hf-diloco, as long as the batch size per device has not
changed since that save. If you start a new run from checkpoints, the weights of the first learner that connects become
the initial global model.
"""

import contextlib
import re
from pathlib import Path
from shutil import rmtree  # the original, also while LoopCheckpoints overrides it

from hf_diloco.integrations.shared.saving.results import locked

STATE_FILE = "hf_diloco.json"  # written last, so it marks a complete state
PARTIAL_STATE_FILE = "hf_diloco.partial.json"  # has the same content while the state is being saved
_STATE = re.compile(r"learner-\d+-state")


def own_state(checkpoint: Path, learner_id: int | None) -> Path:
    """Return the path of a learner's subdirectory in a checkpoint."""
    return checkpoint / f"learner-{learner_id}-state"


def states_in(checkpoint: Path) -> list[Path]:
    """Return the learners' subdirectories of a checkpoint. A checkpoint from plain training has none."""
    try:
        return sorted(path for path in checkpoint.iterdir() if _STATE.fullmatch(path.name))
    except OSError:
        return []


def create_state(checkpoint: Path, learner_id: int | None) -> Path:
    """Create a learner's subdirectory in a checkpoint, and return its path."""
    checkpoint.parent.mkdir(parents=True, exist_ok=True)
    with locked(checkpoint.parent):  # otherwise, another learner may take it for a checkpoint from plain training
        own_state(checkpoint, learner_id).mkdir(parents=True, exist_ok=True)
    return own_state(checkpoint, learner_id)


def find_state(checkpoint: Path, learner_id: int | None) -> Path | None:
    """Return a complete subdirectory of ``checkpoint``, preferring the one that this learner saved."""
    states = own_state(checkpoint, learner_id), *states_in(checkpoint)
    return next((state for state in states if (state / STATE_FILE).is_file()), None)


def remove_state(checkpoint: Path, learner_id: int | None) -> None:
    """Delete a learner's subdirectory from a checkpoint, and the checkpoint itself if no other learner uses it."""
    own = own_state(checkpoint, learner_id)
    with locked(checkpoint.parent):
        if own.exists():
            (own / STATE_FILE).unlink(missing_ok=True)
            rmtree(own)
        if not states_in(checkpoint):
            with contextlib.suppress(FileNotFoundError):  # another learner's script deletes it without the lock
                rmtree(checkpoint)
