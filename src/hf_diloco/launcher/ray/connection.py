"""Connects this process to a Ray cluster and uploads the working directory."""

import contextlib
import logging
import os
import signal
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

import ray

from hf_diloco.config import split_address
from hf_diloco.errors import ConfigError
from hf_diloco.launcher.private_files import private_patterns
from hf_diloco.launcher.ray.options import RayOptions

_CONNECT_SECONDS = 10.0
_REMEDY = "Run this command on a node of a running cluster (`ray start --head`), and check --ray-address."

_lock = threading.Lock()
_num_users = 0  # Ray allows one connection per process, so concurrent runs share it


@contextlib.contextmanager
def connected(backend: RayOptions, run_dir: Path) -> Iterator[None]:
    """Context manager that connects to the Ray cluster. If the user is already connected, that connection is kept.

    Raises:
        ConfigError: The cluster is unreachable, or the working directory cannot be uploaded.
    """
    global _num_users
    with _lock:
        is_ours = _num_users > 0 or not ray.is_initialized()
        if not ray.is_initialized():
            _connect(backend, run_dir)
        _num_users += is_ours
    try:
        yield
    finally:
        with _lock:
            _num_users -= is_ours
            if is_ours and not _num_users:
                ray.shutdown()


def _connect(backend: RayOptions, run_dir: Path) -> None:
    address = backend.address or os.environ.get("RAY_ADDRESS") or "auto"  # "auto" never starts a new cluster
    if "://" in address:
        raise ConfigError(f"The Ray address {address} is not supported; use the head node's host:port. {_REMEDY}")
    handler = signal.getsignal(signal.SIGTERM)
    try:
        if address != "auto":  # Ray itself would retry for minutes
            socket.create_connection(split_address(address, name="--ray-address"), _CONNECT_SECONDS).close()
        runtime_env = None
        if backend.upload:
            runtime_env = {"working_dir": str(Path.cwd()), "excludes": private_patterns(Path.cwd(), run_dir)}
        ray.init(address, runtime_env=runtime_env, log_to_driver=False, logging_level=logging.WARNING)
    except ConfigError:
        raise
    except (ray.exceptions.RuntimeEnvSetupError, ValueError) as error:
        ray.shutdown()
        raise ConfigError(
            f"Cannot upload {Path.cwd()} to the Ray cluster: {error}\nList large files in .rayignore, or pass "
            "--no-upload if the nodes already have the directory."
        ) from error
    except (OSError, RuntimeError, ray.exceptions.RayError) as error:
        ray.shutdown()
        raise ConfigError(f"Cannot connect to the Ray cluster at {address}: {error}\n{_REMEDY}") from error
    finally:
        if handler is not None and signal.getsignal(signal.SIGTERM) is not handler:
            signal.signal(signal.SIGTERM, handler)  # Ray's handler would exit without a graceful stop
