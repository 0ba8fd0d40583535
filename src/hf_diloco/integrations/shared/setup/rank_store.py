"""Passes a short text from rank 0 to the other ranks of its learner, even before they have a process group.

It uses the store at which the ranks meet. ``torchrun`` opens that store before the script starts, and otherwise rank 0
opens it with its process group. This module is only ever a client, because the script may want to bind the port itself.
"""

from __future__ import annotations

import os
import socket
import threading
import time
from datetime import timedelta
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from torch.distributed import TCPStore  # type: ignore[attr-defined]

# Accelerate reads the same variables.
_RANK_NAMES = ("RANK", "PMI_RANK", "OMPI_COMM_WORLD_RANK", "MV2_COMM_WORLD_RANK")
_SIZE_NAMES = ("WORLD_SIZE", "PMI_SIZE", "OMPI_COMM_WORLD_SIZE", "MV2_COMM_WORLD_SIZE")

# Rank 0 may still be downloading its model. If it publishes nothing, it waits 30 minutes for the other ranks.
FIRST_RANK_SECONDS = 25 * 60.0
_REQUEST_SECONDS = 10.0
_RETRY_SECONDS = 1.0


def is_first_rank() -> bool:
    """Return whether the launcher's variables describe this process as rank 0, or as no rank at all."""
    return _first_variable(_RANK_NAMES, "0") == "0"


def num_launched_ranks() -> int:
    """Return the number of ranks that the launcher's variables describe."""
    return int(_first_variable(_SIZE_NAMES, "1") or 1)


def _first_variable(names: tuple[str, ...], default: str) -> str:
    return next((os.environ[name] for name in names if name in os.environ), default)


class RankStore(NamedTuple):
    """The address of the ranks' store. Each request has its own connection, so that forked processes share none."""

    host: str
    port: int

    @classmethod
    def find(cls) -> RankStore | None:
        """Return the store that the launcher's variables name, or ``None`` if there is none or only one rank."""
        host, port = os.environ.get("MASTER_ADDR"), os.environ.get("MASTER_PORT", "")
        has_other_ranks = num_launched_ranks() > 1
        return cls(host, int(port)) if has_other_ranks and host and port.isdecimal() else None

    def read(self, key: str) -> str | None:
        """Return a published text, or ``None`` if it or the store does not exist yet."""
        try:
            store = self._connect()
            return store.get(key).decode() if store.check([key]) else None
        except OSError, RuntimeError:
            return None

    def publish(self, key: str, text: str) -> None:
        """Write a text now, or in the background as soon as the store is open."""

        def keep_trying() -> None:
            while not self._write(key, text):
                time.sleep(_RETRY_SECONDS)

        if not self._write(key, text):
            threading.Thread(target=keep_trying, name="hf-diloco rank store", daemon=True).start()

    def _write(self, key: str, text: str) -> bool:
        try:
            store = self._connect()
            store.set(key, text)
            return store.check([key])
        except OSError, RuntimeError:
            return False

    def _connect(self) -> TCPStore:
        from torch.distributed import TCPStore  # type: ignore[attr-defined]

        # PyTorch would retry a closed port until its timeout, and then print a stack trace.
        socket.create_connection(self, _REQUEST_SECONDS).close()
        return TCPStore(self.host, self.port, timeout=timedelta(seconds=_REQUEST_SECONDS), wait_for_workers=False)
