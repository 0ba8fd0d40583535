"""Exceptions and warnings. Catch `DiLoCoError` to handle any of the exceptions."""

from collections.abc import Mapping
from typing import NamedTuple


class DiLoCoError(Exception):
    """Base class of all hf-diloco exceptions."""


class Setting(NamedTuple):
    """A setting's name, and optionally its value, as part of a `ConfigError` message."""

    name: str
    value: object = ...

    def render(self, flags: Mapping[str, str]) -> str:
        """Format the setting as `name=value`, or as `--flag value` if `flags` maps it to a command-line flag."""
        name = flags.get(self.name, self.name)
        return name if self.value is ... else f"{name}{' ' if self.name in flags else '='}{self.value!r}"


class ConfigError(DiLoCoError, ValueError):
    """A setting is invalid or conflicts with another setting."""

    def __init__(self, *parts: str | Setting) -> None:
        self.parts = parts
        super().__init__(self.render({}))

    def render(self, flags: Mapping[str, str]) -> str:
        """Return the message, replacing setting names with their command-line flags from `flags`."""
        return "".join(part.render(flags) if isinstance(part, Setting) else str(part) for part in self.parts)


class NoTrainableParametersError(DiLoCoError, ValueError):
    """The model has no parameter with ``requires_grad=True``."""

    exit_code = 78


class UnsupportedError(DiLoCoError):
    """The platform, model, optimizer or PyTorch version is not supported."""

    exit_code = 78


class IncompleteResultError(DiLoCoError):
    """Training has finished, but the learner and the syncer could not exchange a part of its result."""

    exit_code = 78


class JoinError(DiLoCoError):
    """The learner could not join the run."""


class SyncerUnreachableError(JoinError, ConnectionError):
    """The syncer did not respond before the timeout."""


class UndeliveredWorkError(SyncerUnreachableError):
    """The learner has finished training, but the syncer did not return in time to merge its last steps."""

    exit_code = 74


class AuthenticationError(JoinError, PermissionError):
    """The auth token is wrong, or the server's certificate does not match it."""


class LearnerRefusedError(JoinError):
    """The syncer rejected the learner, for example because its model, run length or version differs."""

    is_final = False  # the same command would be rejected again


class LearnerEvictedError(LearnerRefusedError):
    """The learner was removed from the run, as faulty or by ``hf-diloco evict``. Restarting it does not help."""

    exit_code = 78


class RunLostError(LearnerRefusedError):
    """The syncer has lost the learner's run. An automatic restart could train a new model over its checkpoints."""

    exit_code = 78


class RunDivergedError(LearnerRefusedError):
    """The syncer has stopped the run, because its training diverges. A restart would diverge again."""

    exit_code = 78


class OtherRankError(DiLoCoError):
    """This rank cannot continue because another rank of its learner has failed."""


class MessageError(DiLoCoError):
    """A peer sent an invalid message."""


class DiLoCoWarning(UserWarning):
    """Warning for a setup that is probably unintended but does not prevent training."""
