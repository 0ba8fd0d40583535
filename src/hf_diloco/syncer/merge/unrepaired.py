"""Warns if a run is stopped before training has repaired an average of models that were long apart."""

import shlex

from hf_diloco.protocol.syncer.view import RoundsView
from hf_diloco.storage.rollback import named_fallback
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.tape import Tape


def warn_if_unrepaired(rounds: RoundsView, directory: RunDirectory, tape: Tape) -> None:
    """Warn if the model that was just saved is a recent average of models that were long apart."""
    num_steps = rounds.repaired_at - rounds.outer_step
    if num_steps <= 0:
        return
    text = (
        "The saved model is a recent average of models that trained apart for long, and may be worse than "
        f"each of them. Evaluate it before you use it, or continue the run for about {num_steps:,} steps."
    )
    if step := named_fallback(directory, rounds.sound_step):
        path = directory.path.resolve()
        command = shlex.join(["hf-diloco", "export", str(path), f"{path}-step-{step}", "--checkpoint", str(step)])
        text += f" To export the newest checkpoint from before the average: {command}"
    tape.warn(text)
