"""Lists a run's checkpoints for the catalog, and keeps those that it wants in ``evaluated/``.

Nothing else deletes from that directory, so they stay whatever their age, and however full the disk is.
"""

import contextlib
from collections.abc import Collection
from pathlib import Path

import msgspec

from hf_diloco.core.auxiliary import OPTIMIZER_SUMMARY
from hf_diloco.errors import DiLoCoError
from hf_diloco.protocol.messages import Version, WeightsId
from hf_diloco.storage.catalog.catalog import StoredWeights, checkpoint_of, source_of
from hf_diloco.storage.checkpoint import checkpoints_with_variants, delete_checkpoint, read_meta, step_name
from hf_diloco.storage.files import exists, link_tree
from hf_diloco.storage.fragment_files import is_complete
from hf_diloco.storage.run_directory import RunDirectory


def stored_weights(*directories: Path) -> list[StoredWeights]:
    """List the checkpoints that have all fragments, in the order of their directories."""
    found = []
    for directory in directories:
        for outer_step, path in checkpoints_with_variants(directory):
            # It may be damaged, or be deleted meanwhile.
            with contextlib.suppress(DiLoCoError, KeyError, msgspec.ValidationError):
                if (described := _describe(outer_step, path)) is not None:
                    found.append(described)
    return found


def _describe(outer_step: int, path: Path) -> StoredWeights | None:
    meta = read_meta(path)
    if not is_complete(path, meta):
        return None
    facts = meta["facts"]
    steps = [Version(*fragment["version"]).outer_step for fragment in meta["fragments"]]
    weights = WeightsId.of_fragments(steps, [fragment["digest"] for fragment in meta["fragments"]])
    changing = [*facts.get("changed_at", ()), *facts.get("running_statistics", ())]
    has_changing_buffers = any(not name.startswith(OPTIMIZER_SUMMARY) for name in changing)
    return StoredWeights(
        outer_step,
        path,
        weights._replace(incarnation=facts["incarnation"]),
        written_for=msgspec.convert(facts.get("written_for", ()), tuple[WeightsId, ...]),
        is_final=bool(facts.get("final")),
        has_other_buffers=has_changing_buffers and not facts.get("final"),
        fragment_steps=tuple(steps),
        is_rebuilt=bool(meta.get("is_rebuilt")),
    )


def stored_in(directory: RunDirectory) -> list[StoredWeights]:
    """List all checkpoints of a run that have all fragments, beginning with those in ``evaluated/``."""
    others = [kind for kind in reversed(directory.checkpoint_kinds) if kind != directory.evaluated]
    return stored_weights(directory.evaluated, *others)


def keep_evaluated(
    directory: RunDirectory, wanted: Collection[WeightsId], *, releases_others: bool = True
) -> list[range]:
    """Link the checkpoints of the wanted weights into ``evaluated/``, and delete the others there.

    Weights that are yet to be rebuilt get an earlier checkpoint. Return the steps of the journals that they need.
    """
    stored = stored_in(directory) if wanted else []
    needed: dict[Path, StoredWeights] = {}
    journal_steps = []
    for weights in wanted:
        if found := checkpoint_of(weights, stored):
            needed[found.path] = found
        elif source := source_of(weights, stored):
            needed[source.path] = source
            journal_steps.append(range(source.outer_step, max(weights.fragment_steps) + 1))
    for _, path in checkpoints_with_variants(directory.evaluated):
        if releases_others and path not in needed:
            delete_checkpoint(path)
    for checkpoint in needed.values():
        add_evaluated(directory, checkpoint)
    return journal_steps


def add_evaluated(directory: RunDirectory, checkpoint: StoredWeights) -> None:
    """Link a checkpoint into ``evaluated/``, unless it is there."""
    target = directory.evaluated / step_name(checkpoint.outer_step)
    if exists(target):
        target = target.with_name(f"{target.name}-{checkpoint.weights.digest}")
    if checkpoint.path.parent != directory.evaluated and not exists(target):
        link_tree(checkpoint.path, target)


def prefer_evaluated(directory: RunDirectory, path: Path) -> Path:
    """Return the evaluated model of a checkpoint's step, if later merges of that step have given it other weights."""
    evaluated = directory.evaluated / path.name
    if not exists(evaluated):
        return path
    found = {one.path: one.weights.digest for one in stored_weights(directory.evaluated, path.parent)}
    return evaluated if evaluated in found and found[evaluated] != found.get(path) else path


def ambiguity_warning(directory: RunDirectory, outer_step: int, step: int) -> str | None:
    """Return a warning if several evaluated models have a step, for a command that has taken the first of them."""
    digests = [one.weights.digest for one in stored_weights(directory.evaluated) if one.outer_step == outer_step]
    if len(set(digests)) < 2:
        return None
    return (
        f"Step {step:,} has several evaluated models: {', '.join(digests)}. The run continues from the first. "
        "To choose another, pass its digest as --weights."
    )
