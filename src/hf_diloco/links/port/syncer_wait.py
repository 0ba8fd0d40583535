"""Repeats a learner's first requests until the syncer answers them."""

import time
from collections.abc import Callable

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.errors import JoinError, SyncerUnreachableError

REQUEST_SECONDS = 5.0
_RETRY_SECONDS = 0.25
_STARTING_RETRY_SECONDS = 1.0


class StartingError(ConnectionError):
    """The syncer has answered, but is still restoring or reading its run."""


class SyncerWait:
    """Waits for the syncer until the join timeout, and for as long as it is loading its run.

    Args:
        connection: The syncer's address and the join timeout.
        is_cancelled: Returns whether the user has asked to stop.
    """

    def __init__(self, connection: DiLoCoPlugin, is_cancelled: Callable[[], bool] = lambda: False) -> None:
        self._has_seen_start = False
        self._connection = connection
        self._is_cancelled = is_cancelled

    def retry(self, request: Callable[[], None], report: Callable[[str], None]) -> bool:
        """Repeat a request until the syncer responds. Return False if the wait is cancelled.

        Raises:
            JoinError: The syncer has rejected the request, or has not responded in time.
        """
        address = self._connection.syncer
        timeout = self._connection.join_timeout_seconds
        deadline = time.monotonic() + timeout
        has_reported = False
        while not self._is_cancelled():
            try:
                request()
                return True
            except JoinError:
                # This includes AuthenticationError, which is also an OSError.
                raise
            except StartingError:
                if not self._has_seen_start:
                    report(f"The syncer at {address} is still loading its run. Waiting until it is ready...")
                    self._has_seen_start = True
                time.sleep(_STARTING_RETRY_SECONDS)
                deadline = time.monotonic() + timeout
            except (OSError, EOFError, ValueError) as error:
                if time.monotonic() >= deadline:
                    raise SyncerUnreachableError(
                        f"The syncer at {address} did not respond within {timeout:g} s ({error}). Check that "
                        "`hf-diloco syncer` is running, and use the address that it prints. It exits when its run has "
                        "finished, and needs `--listen 0.0.0.0:PORT` and an open port to accept other machines. "
                        "`hf-diloco doctor` tests the connection, and HF_DILOCO_JOIN_TIMEOUT_SECONDS sets this wait."
                    ) from error
                if not has_reported:
                    report(f"Waiting up to {timeout:g} s for the syncer at {address} ({error})...")
                    has_reported = True
            time.sleep(_RETRY_SECONDS)
        return False
