"""Gives chat templates the date on which the run began, in place of today's.

The templates of Llama 3.2, SmolLM3 and gpt-oss write the date into every example. A learner in another time zone, or
one that restarts after midnight, would otherwise have other tokens than the run, and pack them into other rows. A
script prepares its data before it joins, so the date is read from the syncer's status when a template first needs it.
Only rank 0 must be able to reach the syncer, and it passes the date on to the other ranks.
"""

import contextlib
import functools
import logging
import os
import time
from datetime import date, datetime, tzinfo
from typing import Any

from wrapt import register_post_import_hook

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.errors import ConfigError, DiLoCoError, JoinError, SyncerUnreachableError
from hf_diloco.integrations.shared.setup.rank_store import FIRST_RANK_SECONDS, RankStore, is_first_rank

logger = logging.getLogger(__name__)

RUN_DATE = "HF_DILOCO_RUN_DATE"

_REQUEST_SECONDS = 30.0
_RETRY_SECONDS = 1.0
_STORE_KEY = "hf-diloco/run-date"

_dates: dict[str, date | None] = {}  # by the address of the syncer


@functools.cache
def use_run_date() -> None:
    """Patch the clock of chat templates, and the cache of Datasets, which may hold the examples of another day."""
    register_post_import_hook(_patch_templates, "transformers.utils.chat_template_utils")
    register_post_import_hook(_patch_cache, "datasets.fingerprint")


def stop_asking_for_date() -> None:
    """Keep a template that is first used in a step from waiting for the syncer. No fingerprint depends on it."""
    _dates.setdefault(os.environ.get("HF_DILOCO_SYNCER", ""), None)


class _RunClock(datetime):
    @classmethod
    def now(cls, tz: tzinfo | None = None) -> Any:
        day = _run_date()
        return datetime.now(tz) if day is None else datetime(day.year, day.month, day.day, tzinfo=tz)


def _patch_templates(module: Any) -> None:
    module.datetime = _RunClock


def _patch_cache(module: Any) -> None:
    """Add the date to the cache key of any function whose pickle holds a template that reads the clock."""
    original = module.Hasher.hash_bytes

    def hash_bytes(value: bytes | list[bytes]) -> Any:
        if isinstance(value, bytes) and b"strftime_now" in value and (day := _run_date()):
            return original([value, day.isoformat().encode()])
        return original(value)

    module.Hasher.hash_bytes = staticmethod(hash_bytes)


def _run_date() -> date | None:
    """Return the date for templates, or ``None`` without a run, and in a run that has stored no date."""
    address = os.environ.get("HF_DILOCO_SYNCER")
    if not address:
        return None
    day = _find_date(address)
    if is_first_rank() and (store := RankStore.find()):
        _publish_once(store, day)
    return day


@functools.cache
def _publish_once(store: RankStore, day: date | None) -> None:
    store.publish(_STORE_KEY, day.isoformat() if day else "")


def _find_date(address: str) -> date | None:
    if given := os.environ.get(RUN_DATE):
        try:
            return date.fromisoformat(given)
        except ValueError:
            raise ConfigError(f"{RUN_DATE}={given!r} is not a date. Write it as YYYY-MM-DD.") from None
    if address not in _dates:
        try:
            plugin = DiLoCoPlugin()
            text = _fetch_date(plugin) if is_first_rank() else _receive_date(plugin)
        except ConfigError:  # This is raised again when the learner joins, unless the script has its own settings.
            return None
        _dates[address] = date.fromisoformat(text) if text else None
        if text:
            logger.info("Chat templates use the run's date, %s. %s overrides it.", text, RUN_DATE)
    return _dates.get(address)


def _ask_syncer(plugin: DiLoCoPlugin) -> str | None:
    """Return the run's date, an empty text if it has none, or ``None`` while the syncer is loading its run."""
    # Every process of a learner imports this module, and few need a connection.
    from hf_diloco.links.port.inquiry import ask
    from hf_diloco.links.port.token import read_token

    status = ask(*plugin.address, read_token(plugin.read_token()), _REQUEST_SECONDS).status
    return (status.get("run_date") or "") if status else None


def _receive_date(plugin: DiLoCoPlugin) -> str:
    """Wait for the date on a rank other than 0. Raise ``JoinError`` if it does not arrive."""
    store = RankStore.find()
    wait_seconds = FIRST_RANK_SECONDS if store else plugin.join_timeout_seconds
    began_at = time.monotonic()
    has_reported = False
    while True:
        text = store.read(_STORE_KEY) if store else None
        if text is None:
            # A rank that has the token and a route need not wait for rank 0, which reports any errors of the syncer.
            with contextlib.suppress(DiLoCoError, OSError, EOFError, ValueError):
                text = _ask_syncer(plugin)
        if text is not None:
            return text

        waited_seconds = time.monotonic() - began_at
        if waited_seconds >= wait_seconds:
            raise JoinError(
                f"the chat template needs the run's date, but this rank got it from neither rank 0 nor the syncer in "
                f"{wait_seconds:.0f} s. Give every node the same {RUN_DATE}=YYYY-MM-DD."
            )
        if waited_seconds >= plugin.join_timeout_seconds and not has_reported:
            has_reported = True
            logger.warning(
                "Waiting up to %.0f s for the run's date from rank 0. %s=YYYY-MM-DD avoids this wait.",
                wait_seconds,
                RUN_DATE,
            )
        time.sleep(_RETRY_SECONDS)


def _fetch_date(plugin: DiLoCoPlugin) -> str:
    """Wait for the date on rank 0. Raise ``JoinError`` if the syncer rejects the token or does not answer in time."""
    answered_at = time.monotonic()
    has_reported = False
    while True:
        try:
            if (text := _ask_syncer(plugin)) is not None:
                return text
            answered_at = time.monotonic()  # The syncer is still loading its run.
        except ConfigError, JoinError:
            raise
        except (OSError, EOFError, ValueError) as error:
            if time.monotonic() - answered_at >= plugin.join_timeout_seconds:
                raise SyncerUnreachableError(
                    f"the chat template needs the run's date, but no syncer answered at {plugin.syncer} for "
                    f"{plugin.join_timeout_seconds:.0f} s (last error: {error}). Start the syncer first, or give every "
                    f"learner the same {RUN_DATE}=YYYY-MM-DD."
                ) from error
        if not has_reported:
            has_reported = True
            logger.warning("Waiting for the run's date from %s", plugin.syncer)
        time.sleep(_RETRY_SECONDS)
