"""Sends the cause of a learner's failure to its syncer, for `join` and `guard`."""

import contextlib
import os
import signal
from collections.abc import Sequence

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.core.masking import known_secrets
from hf_diloco.errors import DiLoCoError
from hf_diloco.links.port.token import read_token
from hf_diloco.processes.causes import Cause, signal_cause
from hf_diloco.processes.lifecycle import Failure
from hf_diloco.syncer.remote.client import RemoteRun
from hf_diloco.syncer.remote.failures import LearnerFailure
from hf_diloco.syncer.remote.requests import AddFailure


def summarize(failure: Failure, cause: Cause, *, was_killed: bool) -> str:
    """Return one line on why a command has failed, or an empty string if only its exit code is known."""
    if failure.has_hung:
        return "It hung."
    return (signal_cause("It", signal.SIGKILL) if was_killed else cause).summary


def send_failure(connection: DiLoCoPlugin, command: Sequence[str], failure: LearnerFailure) -> bool:
    """Send a failure without the secrets of the learner's command and environment. Return whether it has arrived."""
    with contextlib.suppress(DiLoCoError):
        secrets = {*known_secrets(command, os.environ), read_token(connection.read_token()).secret}
        RemoteRun(connection).ask(AddFailure(failure.cleaned(secrets)))
        return True
    return False
