"""Starts a learner's processes on this machine, in the same way for `launch`, `join`, `Run` and Ray.

A learner's variables come from these sources, of which the later ones take precedence:

1. Defaults, such as the drain time, the hash seed and the number of threads.
2. The `diloco_config` section of its Accelerate config file.
3. The environment of the command that starts it.
4. `--env`.
5. Options of the command, and the learner's address, id and devices.
"""

import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from hf_diloco.errors import ConfigError, Setting
from hf_diloco.launcher.commands import Launcher
from hf_diloco.processes.child import Child
from hf_diloco.processes.target import HASH_SEED, LEARNER_ID_PLACEHOLDER

_DRAIN_FRACTION = 1 / 3  # of the shutdown period; the rest is for finishing the step and saving


def start_learner(
    name: str,
    launcher: Launcher,
    script: Sequence[str],
    log: Path,
    environment: Mapping[str, str],
    *,
    grace_seconds: float,
    wrapper: Sequence[str] = (),
    accelerate_options: Sequence[str] = (),
    **child_options: Any,
) -> Child:
    """Start a learner.

    Args:
        name: The name of the learner in messages.
        launcher: Its config file and number of processes.
        script: The training command and its arguments.
        log: The file for its output.
        environment: Its variables, which take precedence over those from the config file.
        grace_seconds: Time from SIGTERM to SIGKILL.
        wrapper: Python interpreter arguments that wrap the command.
        accelerate_options: Additional options for `accelerate launch`.
        **child_options: Further arguments of `Child`.
    """
    python = [sys.executable, *wrapper]
    standby = launcher.standby_command(script)
    defaults = HASH_SEED | as_variables(drain_seconds=f"{_DRAIN_FRACTION * grace_seconds:g}")
    return Child(
        name,
        [*python, *launcher.command(script, accelerate_options)],
        log,
        {**defaults, **launcher.config.variables, **environment},
        grace_seconds=grace_seconds,
        standby=standby and [*python, *standby],
        **child_options,
    )


def as_variables(**settings: object) -> dict[str, str]:
    """Convert settings to `HF_DILOCO_*` variables, omitting those that are None or empty."""
    return {f"HF_DILOCO_{name.upper()}": str(value) for name, value in settings.items() if value not in (None, "")}


def attach_variable(attach: bool | str) -> dict[str, str]:
    """Return the variable that selects which training joins the run. Raise `ConfigError` if `attach` is invalid."""
    if attach not in (True, False, "loop", "trainer"):
        raise ConfigError(Setting("attach", attach), " is unknown. Use loop or trainer.")
    return as_variables(attach=attach) if isinstance(attach, str) else {}


def sharing_variable(script: Sequence[str], num_learners: int) -> dict[str, str]:
    """Return the variable that tells learners that they write to the same paths, if they do."""
    is_shared = num_learners > 1 and not any(LEARNER_ID_PLACEHOLDER in word for word in script)
    return as_variables(shared_directory=1) if is_shared else {}
