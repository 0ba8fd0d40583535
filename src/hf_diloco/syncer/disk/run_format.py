"""Defines the format version of a run directory and upgrades directories from earlier formats.

Format 1 was written by hf-diloco 0.1 and has no ``format.json``. When an old run is only read, its checkpoint metadata
is converted in memory. The directory itself is upgraded only when the run is resumed, after a backup has been made.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from hf_diloco import __version__
from hf_diloco.errors import DiLoCoError, UnsupportedError

RUN_FORMAT = 2  # raise it when the previous release could no longer resume or export a run
NAME = "format.json"


class RunFormat(msgspec.Struct):
    """The content of ``format.json``."""

    format: int
    written_by: str = "(unknown version)"


def check_format(run_dir: Path) -> int:
    """Return a run directory's format version. Raise ``UnsupportedError`` if a newer release wrote it."""
    path = run_dir / NAME
    if not os.path.exists(path):
        return 1
    try:
        found = msgspec.json.decode(path.read_bytes(), type=RunFormat)
    except (OSError, msgspec.DecodeError) as error:
        raise DiLoCoError(f"{path} cannot be read: {error}. Restore it from a backup.") from None
    if found.format > RUN_FORMAT:
        raise UnsupportedError(
            f"The run in {run_dir} has format {found.format}, written by hf-diloco {found.written_by}. hf-diloco "
            f"{__version__} reads formats up to {RUN_FORMAT}. Upgrade hf-diloco to open this run."
        )
    return found.format


def current_format() -> str:
    """Return the ``format.json`` content that this release writes."""
    return msgspec.json.encode(RunFormat(RUN_FORMAT, __version__)).decode() + "\n"


def upgrade_metadata(meta: Mapping[str, Any]) -> dict[str, Any]:
    """Upgrade checkpoint metadata written by the first release. Newer metadata is returned unchanged."""
    run_spec = meta["terms"]
    facts = meta["facts"]
    if "learner_checkpoints" not in facts:  # both releases of format 1 have the version number 0.1.0
        return dict(meta)
    hello = {name: value for name, value in run_spec["hello"].items() if name not in ("averaged", "shard")}
    config = dict(run_spec["config"])
    if config["merge"] == "rda":  # "rda" now means RDA per row
        config["merge"] = "rda-per-tensor"
    return {
        **meta,
        "terms": {**run_spec, "config": config, "hello": hello},
        "facts": {**facts, "accounts": [_upgrade_account(account) for account in facts["accounts"]]},
        # These digests are BLAKE2b. They are recomputed when the fragment is loaded.
        "fragments": [{**fragment, "digest": None} for fragment in meta["fragments"]],
    }


def _upgrade_account(old: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a learner's token totals from the legacy format to per-process counts with the same sums."""
    last = old["incarnation"]
    trained = {last: old["tokens"]}
    merged = {last: old["tokens_merged"]}
    if old["tokens_before"]:
        trained["earlier"] = old["tokens_before"]
        merged["earlier"] = min(old["tokens_before"], old["tokens_merged"])
        merged[last] -= merged["earlier"]
    unchanged = {name: value for name, value in old.items() if not name.startswith("tokens")}
    return {**unchanged, "trained": trained, "merged": merged, "overwritten": {last: old["tokens_overwritten"]}}
