"""Advice for a learner setting that does not exist, whether it is given as an argument or as a variable."""

import dataclasses
import difflib
from collections.abc import Callable, Sequence

from hf_diloco.core.settings import SyncerConfig

_SYNCER_OPTIONS = {field.name for field in dataclasses.fields(SyncerConfig)} | {"listen", "run_dir"}
_ADDRESS_WORDS = {"addr", "address", "coordinator", "endpoint", "host", "ip", "master", "port", "server", "url"}
# These are the names of other libraries and of the papers.
_SYNONYMS = {
    "auth_token": "token",
    "h": "sync_every",
    "id": "learner_id",
    "inner_steps": "sync_every",
    "local_steps": "sync_every",
    "num_learners": "expected_learners",
    "num_workers": "expected_learners",
    "rank": "learner_id",
    "sync_interval": "sync_every",
    "timeout": "join_timeout_seconds",
    "token_path": "token_file",
    "world_size": "expected_learners",
}
_MIN_SIMILARITY = 0.7


def advise_on_name(name: str, settings: Sequence[str], spell: Callable[[str], str] = str) -> str:
    """Return a sentence that says what to write in place of an unknown name.

    Args:
        name: The unknown name, without a prefix.
        settings: The names that exist.
        spell: Converts the name of a setting to the form in which the user gives it.
    """
    name = _SYNONYMS.get(name.lower(), name.lower())
    if name.rpartition("_")[2] in _ADDRESS_WORDS:
        return f"Give the syncer's address in {spell('syncer')}, as HOST:PORT."
    matches = difflib.get_close_matches(name, [*settings, *_SYNCER_OPTIONS], n=1, cutoff=_MIN_SIMILARITY)
    if not matches:
        return (
            f"A learner needs only {spell('syncer')} and {spell('token_file')}. The settings of the whole run are "
            "options of `hf-diloco syncer`."
        )
    if matches[0] in settings:
        return f"Did you mean {spell(matches[0])}?"
    return f"The syncer has the settings of the whole run: pass --{matches[0].replace('_', '-')} to `hf-diloco syncer`."
