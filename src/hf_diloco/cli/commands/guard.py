"""Implements the ``hf-diloco guard`` command."""

import contextlib
import os
import shutil
from pathlib import Path
from typing import Annotated

import typer

from hf_diloco.errors import ConfigError
from hf_diloco.processes import lifecycle
from hf_diloco.processes.accelerate_launch import substitute
from hf_diloco.processes.guard import SHUTDOWN_VARIABLE, Guard
from hf_diloco.processes.learner_processes import KILLED
from hf_diloco.processes.output import LogTail, size_of
from hf_diloco.processes.target import HASH_SEED

_ERROR_OUTPUT = Path("/proc/self/fd/2")  # The command shares it.


def guard(
    command: Annotated[list[str], typer.Argument(metavar="COMMAND...", help="The program and its arguments.")],
    grace_seconds: Annotated[
        float,
        typer.Option(
            "--shutdown-seconds",
            "--grace-seconds",
            metavar="SECONDS",
            min=0,
            envvar=SHUTDOWN_VARIABLE,
            help="Time between SIGTERM and SIGKILL.",
        ),
    ] = 30.0,
    stopped_exit_code: Annotated[
        int,
        typer.Option(
            metavar="CODE",
            min=0,
            max=125,
            help="Exit code for a learner that stopped because of a signal, so that a scheduler can tell preemption "
            "from completion and failure.",
        ),
    ] = 0,
) -> None:
    """Run a learner in a container, service or batch job, and forward SIGTERM to it.

    `accelerate launch` does not give a script time to save after SIGTERM. `hf-diloco guard accelerate launch train.py`
    forwards SIGTERM, Ctrl-C and SIGHUP as SIGTERM, waits for the learner to send its updates and save, and then kills
    any remaining processes. Exits with the exit code of COMMAND, with CODE after a graceful stop, or with 137 if the
    learner was killed before it had saved.

    DataLoader workers are forked during training, so that they survive SIGTERM. If you choose `spawn`, or give a
    DataLoader the context `forkserver`, signal only the training process or the guard, and not their process group.

    The exit code is also 137 if the learner hung, 143 if a signal interrupted the script after its training, and always
    0 after `hf-diloco stop`.
    """
    if shutil.which(command[0]) is None:
        raise ConfigError(f"there is no program {command[0]!r} on PATH. Check the name, or give its full path.")
    command = substitute(command)
    os.environ.update(HASH_SEED | os.environ)
    log_offset = size_of(_ERROR_OUTPUT)
    supervisor = Guard(command, grace_seconds, on_leash=False, stopped_exit_code=stopped_exit_code)
    code = supervisor.run()
    if supervisor.is_failure(code):
        with contextlib.suppress(ConfigError):  # The script has reported its invalid settings.
            _report_failure(command, code, lifecycle.read(supervisor.events), log_offset)
    raise typer.Exit(code)


def _report_failure(command: list[str], code: int, events: list[lifecycle.Event], log_offset: int) -> None:
    """Tell the syncer of a failure, if the learner has connected or the environment says who it is."""
    from hf_diloco.config import DiLoCoPlugin
    from hf_diloco.launcher.failure_report import send_failure, summarize
    from hf_diloco.processes.child import meaning
    from hf_diloco.syncer.remote.failures import LearnerFailure

    settings = lifecycle.last_connection(events)
    if not (settings or os.environ.get("HF_DILOCO_LEARNER_ID")):
        return
    connection = DiLoCoPlugin(**settings)
    if connection.syncer and connection.learner_id is not None:
        cause = lifecycle.find_cause(events)
        summary = summarize(lifecycle.find_failure(events), cause, was_killed=code == KILLED) or meaning(code)
        has_log = _ERROR_OUTPUT.is_file()  # A terminal or a pipe cannot be read back.
        lines = LogTail.read(_ERROR_OUTPUT, log_offset).lines if has_log else cause.traceback.splitlines()
        send_failure(connection, command, LearnerFailure(connection.learner_id, summary, tuple(lines)))
