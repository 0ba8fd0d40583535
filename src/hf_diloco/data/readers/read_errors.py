"""Tells errors of the machine or the network, which say nothing about the data, from errors that the data causes."""

from __future__ import annotations

import logging
import time

logger = logging.getLogger(__name__)

RETRY_SECONDS = (0, 1, 2, 4, 8, 15, 30, 60, 60, 60, 60)  # before each new attempt after an error of the environment
_ENVIRONMENT_ERRORS = (ConnectionError, TimeoutError, FileNotFoundError, PermissionError, MemoryError, ImportError)
_NETWORK_PACKAGES = {
    *("aiobotocore", "aiohttp", "asyncio", "azure", "botocore", "fsspec", "gcsfs", "google", "http", "httpcore"),
    *("httpx", "huggingface_hub", "requests", "s3fs", "socket", "ssl", "urllib", "urllib3"),
}


def is_environment_error(error: BaseException | None) -> bool:
    """Return whether an exception, or one that led to it, comes from the network, the file system or the installation.

    Decompressors and Parquet readers also raise ``OSError`` for corrupt files, but without an ``errno``.
    """
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        packages = {kind.__module__.partition(".")[0] for kind in type(error).__mro__}
        if isinstance(error, _ENVIRONMENT_ERRORS) or packages & _NETWORK_PACKAGES:
            return True
        if isinstance(error, OSError) and error.errno is not None:
            return True
        error = error.__cause__ or error.__context__
    return False


def wait_to_retry(error: Exception, label: str, num_retries: int) -> None:
    """Wait before reading ``label`` again after an error of the environment.

    Raises:
        ConnectionError: It has been retried for several minutes.
    """
    if num_retries >= len(RETRY_SECONDS):
        raise ConnectionError(
            f"Cannot read {label} after {num_retries + 1} attempts ({describe_error(error)}). Restore access to it, "
            "or remove it from the list of files."
        ) from error
    logger.warning("Cannot read %s (%s). Retrying in %d s.", label, describe_error(error), RETRY_SECONDS[num_retries])
    time.sleep(RETRY_SECONDS[num_retries])


def describe_error(error: BaseException) -> str:
    """Return the type and message of an exception, on one short line."""
    return " ".join(f"{type(error).__name__}: {error}".split())[:300]
