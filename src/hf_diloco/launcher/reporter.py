"""The interface through which a supervisor reports to the user."""

import logging
from typing import Protocol

from hf_diloco.storage.status_file import Status

logger = logging.getLogger("hf_diloco.launcher")


class Reporter(Protocol):
    """Receives messages and status updates from a run. The CLI implements this with its status display."""

    def message(self, text: str, style: str = "") -> None:
        """Report an event. `style` is "red" for errors and "yellow" for warnings."""

    def update(self, status: Status) -> None:
        """Report the current status."""

    def end(self, status: Status) -> None:
        """Report the final status."""


class LogReporter:
    """Sends messages to the `hf_diloco.launcher` logger and ignores status updates."""

    def message(self, text: str, style: str = "") -> None:
        """Log an event."""
        logger.log({"red": logging.ERROR, "yellow": logging.WARNING}.get(style, logging.INFO), "%s", text)

    def update(self, status: Status) -> None:
        """Do nothing, since status updates are available through `Run.watch`."""

    def end(self, status: Status) -> None:
        """Ignore the final status."""
