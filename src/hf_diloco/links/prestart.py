"""Starts a learner's helper processes early, so that they import torch while the training script does."""

import multiprocessing
import os

from hf_diloco.config import TRANSPORT_VARIABLE
from hf_diloco.links.host import helper
from hf_diloco.links.torch_rpc import CLIENT_ROLE, FORK_SERVER
from hf_diloco.systems import is_linux


def prestart_link() -> None:
    """Start the RPC fork server for this process's first link, unless it is running or RPC is turned off."""
    if is_linux() and os.environ.get(TRANSPORT_VARIABLE) != "direct" and not _is_starting_worker():
        helper.start_ahead(FORK_SERVER, [CLIENT_ROLE])


def _is_starting_worker() -> bool:
    """Return whether a spawned process, such as a dataloader worker, is importing its parent's script."""
    # It gets its name before that import, and its parent afterwards.
    return multiprocessing.current_process().name != "MainProcess" and multiprocessing.parent_process() is None
