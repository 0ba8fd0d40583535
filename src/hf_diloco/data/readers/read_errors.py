"""Tells errors of the machine or the network, which say nothing about the data, from errors that the data causes."""

import enum
import errno
import logging
import re
import time

logger = logging.getLogger(__name__)

RETRY_SECONDS = (0, 1, 2, 4, 8, 15, 30, 60, 60, 60, 60)  # before each new attempt after an error of the environment
_ENVIRONMENT_ERRORS = (ConnectionError, TimeoutError, PermissionError, ImportError)
_NETWORK_PACKAGES = {  # without a version, so that `httpx` also stands for `httpx2`
    *("adlfs", "aiobotocore", "aiohttp", "asyncio", "azure", "boto", "botocore", "fsspec", "gcsfs", "google", "grpc"),
    *("hf_xet", "http", "httpcore", "httpx", "huggingface_hub", "requests", "s3fs", "socket", "ssl", "urllib"),
}
_BAD_PATH_ERRNOS = (errno.ENOENT, errno.EISDIR, errno.ENOTDIR, errno.ENAMETOOLONG)
_NOT_FOUND_STATUSES = (404, 410)
# These errors can only be recognized by their text.
_TORCH_OUT_OF_MEMORY = "DefaultCPUAllocator"  # a plain RuntimeError
_GCS_FORBIDDEN = re.compile(r"^(OSError: )?Forbidden: ", re.MULTILINE)  # a plain OSError
_ERRNO = re.compile(r"\[[Ee]rrno (-?\d+)\]")  # a DataLoader rebuilds the error of a worker from its type and text


class Cause(enum.IntEnum):
    """What an exception says about the data that was being read. In a chain of exceptions, the highest applies."""

    DATA = enum.auto()  # the content is at fault, or the script
    MISSING = enum.auto()  # a path or URL does not exist: an example names a wrong one, or a volume is not mounted
    MEMORY = enum.auto()  # an example is too large, or the machine too small
    ENVIRONMENT = enum.auto()  # the network, the file system or the installation


def cause_of(error: BaseException | None) -> Cause:
    """Classify an exception, together with those that led to it."""
    causes: dict[int, Cause] = {}
    while error is not None and id(error) not in causes:
        causes[id(error)] = _own_cause(error)
        error = error.__cause__ or error.__context__
    return max(causes.values(), default=Cause.DATA)


def is_environment_error(error: BaseException | None) -> bool:
    """Return whether an error in reading a file may have any other cause than the content of that file."""
    return cause_of(error) is not Cause.DATA


def _own_cause(error: BaseException) -> Cause:
    packages = {kind.__module__.partition(".")[0].rstrip("0123456789") for kind in type(error).__mro__}
    if packages & _NETWORK_PACKAGES:
        status = getattr(getattr(error, "response", None), "status_code", None) or getattr(error, "status", None)
        return Cause.MISSING if status in _NOT_FOUND_STATUSES else Cause.ENVIRONMENT
    if isinstance(error, _ENVIRONMENT_ERRORS):
        return Cause.ENVIRONMENT
    if isinstance(error, MemoryError) or (isinstance(error, RuntimeError) and _TORCH_OUT_OF_MEMORY in str(error)):
        return Cause.MEMORY
    if not isinstance(error, OSError):
        return Cause.DATA
    number = error.errno or next(map(int, _ERRNO.findall(str(error))), None)
    if isinstance(error, FileNotFoundError) or number in _BAD_PATH_ERRNOS:
        return Cause.MISSING
    # Decompressors and Parquet readers raise OSError for corrupt files, but without an errno.
    return Cause.ENVIRONMENT if number or _GCS_FORBIDDEN.search(str(error)) else Cause.DATA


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
