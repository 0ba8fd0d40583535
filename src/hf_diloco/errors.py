"""Exceptions and warnings. Catch `DiLoCoError` to handle any of the exceptions."""

from __future__ import annotations


class DiLoCoError(Exception):
    """Base class of all hf-diloco exceptions."""


class ConfigError(DiLoCoError, ValueError):
    """A setting is invalid or conflicts with another setting."""


class NoTrainableParametersError(DiLoCoError, ValueError):
    """The model has no parameter with ``requires_grad=True``."""


class UnsupportedError(DiLoCoError):
    """The platform, model, optimizer or PyTorch version is not supported."""


class JoinError(DiLoCoError):
    """The learner could not join the run."""


class SyncerUnreachableError(JoinError, ConnectionError):
    """The syncer did not respond before the timeout."""


class AuthenticationError(JoinError, PermissionError):
    """The auth token is wrong, or the server's certificate does not match it."""


class LearnerRefusedError(JoinError):
    """The syncer rejected the learner, for example because its model, run length or version differs."""


class MessageError(DiLoCoError):
    """A peer sent an invalid message."""


class DiLoCoWarning(UserWarning):
    """Training can continue, but the setup is probably not what you intended."""
