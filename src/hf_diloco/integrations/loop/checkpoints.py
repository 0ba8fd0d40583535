"""Makes ``accelerator.save_state`` and ``accelerator.load_state`` use a separate subdirectory for each learner."""

from __future__ import annotations

import json
import re
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

from accelerate import Accelerator

from hf_diloco.integrations.loop import state_directories as states
from hf_diloco.integrations.loop.length import steps_per_update
from hf_diloco.integrations.shared.refusals import say
from hf_diloco.integrations.shared.schedules import num_steps

_NUMBERED = re.compile(r"(.*?)(\d+)")


class LoopCheckpoints:
    """Saves and loads the state of one learner within a checkpoint directory shared by all learners.

    The step count and data position are stored in a separate file instead of using ``register_for_checkpointing``. This
    keeps checkpoints compatible in both directions with plain Accelerate training.
    """

    def __init__(self, learner_id: int | None) -> None:
        self._learner_id = learner_id
        self._latest: tuple[Path, int] | None = None  # the script's last checkpoint, and its number of updates

    def save(
        self, accelerator: Accelerator, save_state: Callable[[str], Any], output_dir: Any, state: dict[str, int]
    ) -> Path:
        """Save a checkpoint with ``save_state`` and return its path. Can be called on all ranks or only on rank 0."""
        automatic = _automatic_directory(accelerator)
        checkpoint = self._next_automatic(accelerator, automatic) if automatic else Path(output_dir)
        own = states.create_state(checkpoint, self._learner_id)
        if accelerator.is_local_main_process:
            (own / states.STATE_FILE).unlink(missing_ok=True)
        settings = accelerator.project_configuration
        settings.automatic_checkpoint_naming = False
        try:
            save_state(str(own))
        finally:
            settings.automatic_checkpoint_naming = automatic is not None
        if accelerator.is_local_main_process:
            temporary = own / f".{uuid.uuid4().hex}"
            temporary.write_text(json.dumps(state), encoding="utf-8")
            temporary.replace(own / states.STATE_FILE)
        self._latest = checkpoint.absolute(), state["num_updates"]
        return checkpoint

    def load(self, accelerator: Accelerator, load_state: Callable[[Any], Any], input_dir: Any) -> dict[str, int]:
        """Load with Accelerate's ``load_state`` and return the learner's state."""
        if input_dir is None and (automatic := _automatic_directory(accelerator)):
            input_dir = next(reversed(self._numbered(automatic)), None)
        if input_dir is None:
            load_state(None)  # raises Accelerate's own error
        checkpoint = Path(input_dir).expanduser()
        source = states.find_state(checkpoint, self._learner_id)
        if source is None:
            say(f"{checkpoint} is incomplete and was not loaded. Training continues from the run's parameters.")
            return {"num_updates": 0}
        load_state(str(source))
        if (source / states.STATE_FILE).is_file():
            state: dict[str, int] = json.loads((source / states.STATE_FILE).read_bytes())
        else:
            state = dict.fromkeys(("num_updates", "global_step"), _num_updates(accelerator))
        self._latest = checkpoint.absolute(), state["num_updates"]
        return state

    def path_for(self, accelerator: Accelerator, num_updates: int) -> Path | None:
        """Return the path that the script would use for a checkpoint at step ``num_updates``.

        Returns None if the path cannot be inferred, or if the script writes additional files to its checkpoints.
        """
        if (automatic := _automatic_directory(accelerator)) or self._latest is None:
            return automatic
        checkpoint, saved_at = self._latest
        if not states.holds_only_states(checkpoint):
            return None
        if not any(map(str.isdigit, checkpoint.name)):
            return checkpoint
        match = _NUMBERED.fullmatch(checkpoint.name)
        return checkpoint.with_name(f"{match[1]}{num_updates}") if match and int(match[2]) == saved_at else None

    def _numbered(self, directory: Path) -> list[Path]:
        paths = states.own_checkpoints(directory, self._learner_id)
        return sorted((path for path in paths if _NUMBERED.fullmatch(path.name)), key=_number)

    def _next_automatic(self, accelerator: Accelerator, directory: Path) -> Path:
        """Return the next automatic checkpoint path, and delete this learner's checkpoints beyond ``total_limit``."""
        settings = accelerator.project_configuration
        existing = self._numbered(directory)
        accelerator.wait_for_everyone()
        if existing:  # a restarted script counts from 0 again
            settings.iteration = max(settings.iteration, _number(existing[-1]) + 1)
        if settings.total_limit is not None and accelerator.is_main_process:
            for path in existing[: max(len(existing) + 1 - settings.total_limit, 0)]:
                states.remove_state(path, self._learner_id)
        return directory / f"checkpoint_{settings.iteration}"


def _automatic_directory(accelerator: Accelerator) -> Path | None:
    is_automatic = accelerator.project_configuration.automatic_checkpoint_naming
    return Path(accelerator.project_dir, "checkpoints") if is_automatic else None


def _number(checkpoint: Path) -> int:
    return int(re.findall(r"\d+", checkpoint.name)[-1])


def _num_updates(accelerator: Accelerator) -> int:
    """Infer the step count of a checkpoint saved without hf-diloco from the optimizer or the scheduler."""
    for optimizer in accelerator._optimizers:
        for state in optimizer.state.values():
            if "step" in state:
                return int(state["step"])
    counts = ((num_steps(one) or 0) // steps_per_update(accelerator, one) for one in accelerator._schedulers)
    return max(counts, default=0)
