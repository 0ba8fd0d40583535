"""Moves frozen parameters into the fragments of a checkpoint, so that the run trains them when it resumes."""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from torch import Tensor

from hf_diloco.algorithm.codec import digest
from hf_diloco.core.fragment_values import fragment_values
from hf_diloco.storage.checkpoint import save_checkpoint
from hf_diloco.storage.fragment_files import group_name
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.storage.saved_run import SavedRun


def save_with_additions(saved: SavedRun, run_spec: RunSpec) -> None:
    """Replace a complete checkpoint atomically with one of the same model in the extended layout of ``run_spec``.

    The outer optimizer begins again, and so do the norms by which faults are detected, because both describe the
    earlier fragments.

    Raises:
        NotWrittenError: The disk does not take it.
    """
    trained = run_spec.layout.shapes
    frozen = saved.auxiliary_tensors
    facts = replace(
        saved.facts,
        norms=[[] for _ in saved.facts.norms],
        changed_at={name: step for name, step in saved.facts.changed_at.items() if name not in trained},
        outdated_tensors=[name for name in saved.facts.outdated_tensors if name not in trained],
    )
    described: list[dict[str, Any]] = []
    meta = replace(saved, run_spec=run_spec, facts=facts).meta
    meta |= {"fingerprint": run_spec.layout.fingerprint, "fragments": described}

    def groups() -> Iterator[tuple[str, Mapping[str, Tensor]]]:
        for group in saved.auxiliary_files():
            yield group, {name: value for name, value in saved.checkpoint.load(group).items() if name not in trained}
        for fragment, info in zip(run_spec.layout.fragments, saved.checkpoint.meta["fragments"], strict=True):
            stored = saved.fragment(fragment.index).tensors
            tensors = {name: fragment_values(fragment, frozen, stored[name]) for name in ("value", "published")}
            described.append(info | {"digest": digest(tensors["published"])})
            yield group_name(fragment.index), tensors

    checkpoint = saved.checkpoint
    save_checkpoint(checkpoint.path.parent, checkpoint.outer_step, groups(), meta, checkpoint.files)
