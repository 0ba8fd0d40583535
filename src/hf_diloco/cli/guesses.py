"""Advice for options that users know from other launchers, or from another command of hf-diloco."""

import dataclasses
from collections.abc import Collection

from hf_diloco.core.settings import SyncerConfig

_MEANINGS = {
    "--accelerate-config": "an Accelerate config file with such settings",
    "--expected-learners": "the number of learners that the start waits for",
    "--listen": "the address, as in `--listen 0.0.0.0:29600`",
    "--nproc-per-learner": "the processes within one learner",
    "--num-learners": "the number of learners",
    "--run-dir": "the directory of the run",
}
_PROCESSES = ("--num-learners", "--nproc-per-learner", "--expected-learners")
_MACHINES = ("--num-learners", "--expected-learners")
_ACCELERATE = ("--config-file", "--config", "--cpu", "--mixed-precision", "--use-deepspeed", "--use-fsdp")
_GUESSES = {
    **dict.fromkeys(("--num-processes", "--nproc-per-node", "--multi-gpu"), _PROCESSES),
    **dict.fromkeys(("--num-machines", "--nnodes", "--num-learners", "--num-workers"), _MACHINES),
    **dict.fromkeys(("--host", "--port", "--address", "--main-process-port"), ("--listen",)),
    **dict.fromkeys(_ACCELERATE, ("--accelerate-config",)),
    "--output-dir": ("--run-dir",),
}
_RUN_SETTINGS = {f"--{field.name.replace('_', '-')}" for field in dataclasses.fields(SyncerConfig)}


def advise_on_option(command: str, option: str, flags: Collection[str]) -> str | None:
    """Return what to write in place of an unknown option, given the ``flags`` that the command has."""
    name = option.replace("_", "-")
    if name in flags:
        return f"Write it as {name}."
    if uses := [f"{flag} for {_MEANINGS[flag]}" for flag in _GUESSES.get(name, ()) if flag in flags]:
        return f"Use {', or '.join(uses)}."
    if command in ("join", "launch") and name == "--syncer":
        return "To add a learner to a running syncer, use `hf-diloco join HOST:PORT --token-file FILE train.py`."
    if command == "join" and name in _RUN_SETTINGS:
        return f"It is a setting of the whole run, so pass {name} to `hf-diloco syncer`."
    return None
