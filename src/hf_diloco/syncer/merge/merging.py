"""Executes merges. The same implementation is used for training, simulation and replay."""

import math
from collections.abc import Collection
from dataclasses import replace
from typing import NamedTuple

from torch import Tensor

from hf_diloco.algorithm.codec import Encoded, slabs
from hf_diloco.algorithm.divergence import rebase_
from hf_diloco.algorithm.merge import MergeAccumulator
from hf_diloco.core.memory import MERGE_CACHE_BYTES, new_buffer
from hf_diloco.errors import DiLoCoError, MessageError
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol import shard_messages as sm
from hf_diloco.storage.global_model.copy_files import DIRECTORY
from hf_diloco.storage.global_model.state import GlobalState

_NOT_FINITE = "it contains NaN or infinite values"
_LARGEST_NORM = 1e18  # squares and outer steps of this size are still far from the fp32 limit of 3e38


class CheckedUpdate(NamedTuple):
    """A validated update that references its payload without copying it."""

    update: ms.Update
    payload: Encoded
    row_norms: Tensor
    norm: float

    def in_round(self, round_id: ms.RoundId | None, diverged_at: int | None) -> CheckedUpdate:
        """Return the update as the coordinator has accepted it. Without ``round_id``, it stays in its own round."""
        return self._replace(update=replace(self.update, round=round_id or self.update.round, diverged_at=diverged_at))


class MergeExecutor:
    """Accumulates the updates of each merge round and applies the outer optimizer step to ``state``."""

    def __init__(self, state: GlobalState) -> None:
        self._state = state
        self._sums: dict[ms.RoundId, MergeAccumulator] = {}
        self._diverged_sums: dict[ms.RoundId, MergeAccumulator] = {}
        self._largest = max(state.layout.fragments[index].num_parameters for index in state.owned)
        self._spare: list[Tensor] = []  # accumulator memory; reusing it is cheaper than page faults

    def check(self, update: ms.Update, payload: Tensor | None) -> CheckedUpdate:
        """Validate an update. Raise ``MessageError`` or ``ValueError`` if it cannot be merged."""
        if update.fragment_index not in self._state.owned:
            raise MessageError(f"this syncer has no fragment {update.fragment_index}")
        if payload is None:
            raise MessageError("it has no payload")
        if not payload.numel():  # This is what a learner sends if an integer format cannot encode its values.
            raise MessageError(_NOT_FINITE)
        fragment = self._state.layout.fragments[update.fragment_index]
        encoded = Encoded(payload, update.wire_format, fragment.num_parameters)
        norms = self._state.arithmetic.row_norms(fragment, encoded)
        norm = float(norms.norm())
        if not math.isfinite(norm):
            raise MessageError(_NOT_FINITE)
        if norm > _LARGEST_NORM:
            raise MessageError(f"its norm of {norm:.3g} could make the global parameters infinite")
        return CheckedUpdate(update, encoded, norms, norm)

    def add(self, checked: CheckedUpdate, weight: float, *, stale_anchor: bool) -> float:
        """Accumulate an update and return the norm of its pseudogradient. The payload can be freed afterwards."""
        update = checked.update
        is_diverged = update.diverged_at is not None
        sums = self._diverged_sums if is_diverged else self._sums
        if update.round not in sums:
            buffer = self._spare.pop() if self._spare else new_buffer(self._largest)
            sums[update.round] = self._state.new_accumulator(update.fragment_index, buffer, is_diverged=is_diverged)
        pseudogradient = self._state.pseudogradient(update.fragment_index, checked.payload, stale_anchor=stale_anchor)
        norms = checked.row_norms if pseudogradient is checked.payload else None
        return sums[update.round].add(pseudogradient, weight, norms, in_place=True)

    def merge(self, command: sm.Merge) -> None:
        """Close a round and apply the outer step."""
        round_id, index, rebase = command.round, command.fragment_index, command.rebase
        merged = self._sums[round_id].result() if round_id in self._sums else None
        diverged = self._diverged_sums[round_id].result() if round_id in self._diverged_sums else None
        if rebase is not None and diverged is not None:
            self._rebase(index, diverged, rebase)
        self._keep_versions(index, rebase.kept if rebase else ())
        self._state.merge(
            index, merged, command.version, command.updates, command.shares, diverged, command.formats, command.damping
        )
        self.discard(round_id)

    def _rebase(self, index: int, mean_distance: Tensor, rebase: ms.Rebase) -> None:
        for version, weight in rebase.weights:
            earlier = self._state.replaced.load(index, version)
            if earlier is None:
                raise DiLoCoError(
                    f"A copy of fragment {index} in {DIRECTORY}/ is damaged, so an update cannot be merged. Check the "
                    "disk, and resume the run. The learners then send their steps again."
                )
            current = self._state.published[index]
            for distance, old, new in zip(slabs(mean_distance), slabs(earlier), slabs(current), strict=True):
                rebase_(distance, old, new, weight)

    def _keep_versions(self, index: int, versions: Collection[ms.Version]) -> None:
        state = self._state
        state.replaced.keep_only(index, versions)
        if state.versions[index] in versions:
            state.replaced.save(index, state.versions[index], state.published[index])

    def discard(self, round_id: ms.RoundId) -> None:
        """Discard any updates accumulated for a round."""
        self._diverged_sums.pop(round_id, None)
        accumulator = self._sums.pop(round_id, None)
        if accumulator is not None and sum(buffer.nbytes for buffer in self._spare) < MERGE_CACHE_BYTES:
            self._spare.append(accumulator.buffer)

    def clear(self) -> None:
        """Drop all open rounds and free their memory."""
        self._sums.clear()
        self._diverged_sums.clear()
        self._spare.clear()
