"""Converts the metadata of a coordinator's checkpoint: ``terms`` is its ``RunSpec``, and ``facts`` its ``Facts``.

The checkpoints of other syncer shards have never changed, and neither has the journal.
"""

import contextlib
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from hf_diloco.storage.migrations.bad_rows import count_skipped_rows
from hf_diloco.storage.migrations.chain import FIRST_FORMAT, Record, Step, migrate
from hf_diloco.storage.migrations.recipe import add_recipe, mark_surplus, set_recipe_learners, store_batch_of_recipe
from hf_diloco.storage.migrations.scores import scores_in
from hf_diloco.storage.migrations.settings import migrate_settings
from hf_diloco.storage.migrations.streams import convert_file_lists_of_checkpoint, keep_samples_by_source


def migrate_checkpoint(index: Mapping[str, Any]) -> Record:
    """Return the metadata in the content of a ``checkpoint.json``, as it is written today."""
    meta = dict(index["meta"])
    if "terms" not in meta:
        return meta
    meta["terms"] = {**meta["terms"], "config": migrate_settings(meta["terms"]["config"])}
    return migrate(meta, STEPS, index.get("run_format", FIRST_FORMAT))


def with_recipe_learners(settings: Record, checkpoints: Path) -> Record:
    """Complete the settings of a run without a recipe with the number of learners that its latest checkpoint gets."""
    settings = dict(settings)
    for path in sorted(checkpoints.glob("step-*/checkpoint.json"), reverse=True):
        if settings.get("recipe_learners") is not None:
            break
        with contextlib.suppress(OSError, ValueError, KeyError):  # a resume skips a damaged checkpoint too
            stored = migrate_checkpoint(json.loads(path.read_bytes()))["terms"]["config"]
            set_recipe_learners(settings, stored["recipe_learners"])
    return settings


def _convert_first_checkpoints(meta: Record) -> None:
    """Count tokens by process, and forget the BLAKE2b digests, which ``runs.with_digests`` replaces."""
    facts = meta["facts"]
    if facts.pop("learner_checkpoints", None) is None:  # Only the first of the two builds of release 0.1 has this.
        return
    for account in facts["accounts"]:
        _count_by_process(account)
    for fragment in meta["fragments"]:
        fragment["digest"] = ""


def _count_by_process(account: Record) -> None:
    last = account["incarnation"]
    trained = {last: account.pop("tokens")}
    merged = {last: account.pop("tokens_merged")}
    if num_before := account.pop("tokens_before"):
        trained["earlier"] = num_before
        merged["earlier"] = min(num_before, merged[last])
        merged[last] -= merged["earlier"]
    account.update(trained=trained, merged=merged, overwritten={last: account.pop("tokens_overwritten")})
    for name in [name for name in account if name.startswith("tokens")]:
        del account[name]


def _list_gone_learners(meta: Record) -> None:
    facts = meta["facts"]
    if facts.get("gone_learners") is not None:
        return
    # An unfinished run without known learners had been rolled back, so its learners had not left.
    may_have_left = facts["known_learners"] or facts.get("final")
    absent = {account["learner_id"] for account in facts["accounts"]} - set(facts["known_learners"])
    facts["gone_learners"] = sorted(absent) if may_have_left else []


def _shorten_run_key(meta: Record) -> None:
    """Write a length of 2 epochs as "2", which could be "2.0"."""
    if "training_key" in meta["terms"]:
        meta["terms"]["training_key"] = meta["terms"]["training_key"].removesuffix(".0")


def _name_datasets_of_losses(meta: Record) -> None:
    facts = meta["facts"]
    if "loss_datasets" not in facts:
        readers = facts.get("data", {}).get("readers", {})
        facts["loss_datasets"] = {learner_id: reader["dataset"] for learner_id, reader in readers.items()}


def _join_scores(meta: Record) -> None:
    facts = meta["facts"]
    if "scores" not in facts:
        facts["scores"] = msgspec.to_builtins(scores_in(facts))


def _forget_traits_of_stages(meta: Record) -> None:
    """Drop the traits that a later stage could change without storing them. The next stage stores its own."""
    hello = meta["terms"]["hello"]
    kinds = ("configuration", "tokenizer", "dropout")
    hello["traits"] = [trait for trait in hello.get("traits", ()) if trait[0] not in kinds]


def _count_missed_steps(meta: Record) -> None:
    """Count one step for a learner that has missed an unknown number."""
    for account in meta["facts"]["accounts"]:
        if "has_missed_steps" in account:
            account["num_missed_steps"] = int(account.pop("has_missed_steps"))


STEPS = (
    Step(1, _convert_first_checkpoints),
    Step(3, _list_gone_learners),
    Step(3, keep_samples_by_source),
    Step(5, _shorten_run_key),
    Step(7, store_batch_of_recipe),
    Step(9, _name_datasets_of_losses),
    Step(12, _join_scores),
    Step(13, convert_file_lists_of_checkpoint),
    Step(13, count_skipped_rows),
    Step(13, _forget_traits_of_stages),
    Step(13, _count_missed_steps),
    Step(13, add_recipe),
    Step(14, mark_surplus),
)
