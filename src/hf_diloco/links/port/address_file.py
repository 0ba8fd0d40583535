"""Finds a syncer that has moved, by reading the file or URL in ``HF_DILOCO_ADDRESS_FILE``."""

import functools
import logging
import os
from collections.abc import Callable

from hf_diloco.config import split_address
from hf_diloco.errors import ConfigError, MessageError
from hf_diloco.links.port.route import join_address

logger = logging.getLogger(__name__)

ADDRESS_FILE_VARIABLE = "HF_DILOCO_ADDRESS_FILE"
_MAX_BYTES = 300

Address = tuple[str, int]


def published_address() -> Address | None:
    """Return the address in the address file, or None if there is no such file or it cannot be read."""
    url = os.environ.get(ADDRESS_FILE_VARIABLE)
    if not url:
        return None
    try:
        import fsspec

        file_system, path = fsspec.core.url_to_fs(url)
        file_system.invalidate_cache()
        return split_address(file_system.cat_file(path, 0, _MAX_BYTES).decode("utf-8-sig"))
    except FileNotFoundError:  # the syncer has not published it yet
        pass
    except ConfigError:
        _warn(url, "it does not contain HOST:PORT")
    except ImportError as error:  # names the package to install
        _warn(url, str(error))
    except Exception as error:  # each store has its own exceptions, whose messages may quote a signed URL
        _warn(url, type(error).__name__)
    return None


def at_current_address[T](host: str, port: int, request: Callable[[str, int], T]) -> T:
    """Call ``request`` with the given address. If that fails, call it with the published address if it differs."""
    try:
        return request(host, port)
    except OSError, EOFError, MessageError:
        moved = published_address()
        if moved is None or moved == (host, port):
            raise
    return request(*moved)


@functools.cache  # the file is read after every failed connection
def _warn(url: str, reason: str) -> None:
    """Log once for each file and reason. The URL is left out, because it may be signed."""
    logger.warning("Cannot read the syncer's address from %s: %s", ADDRESS_FILE_VARIABLE, reason)


def advertised_address(advertise: str, port: int) -> str:
    """Convert the `--advertise` value to `host:port`, using `port` if it has none. Raise `ConfigError` if invalid."""
    has_port = "]:" in advertise or advertise.count(":") == 1
    address = advertise if has_port else join_address(advertise.strip("[]"), port)
    split_address(address, name="--advertise", any_port=not has_port)
    return address
