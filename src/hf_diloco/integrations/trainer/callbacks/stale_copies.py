"""Keeps a callback's copy of the weights out of the run's model, if its process has joined mid-run.

Such a copy, for example a moving average, has not followed the earlier steps, and may still be near the initial
weights. A callback may swap it in for an evaluation, whose score then does not count. The copy is undone if it lasts
until the last evaluation, checkpoint or upload.

Edits such as pruning are kept (see ``weight_edits``). Any other change, such as noise, is undone too, unless it spares
some rows of each tensor, as a callback does that protects the embeddings of the old vocabulary.

A change is also kept if it is no larger than all that this process has trained, because it then cannot lose the missed
steps. That holds for an average of the latest steps, and for a small correction after each step.
"""

import logging
import math

from torch import Tensor
from transformers.trainer_callback import CallbackHandler

from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.integrations.shared.saving.weight_edits import is_edit
from hf_diloco.integrations.shared.setup.rank_store import is_first_rank
from hf_diloco.integrations.trainer.callbacks.own_code import handles
from hf_diloco.learner.model.stash import Backup
from hf_diloco.learner.model.stored import is_plain, local_shard

logger = logging.getLogger(__name__)

_NUM_SAMPLES = 1024  # of each tensor, to estimate a distance


class StaleCopies:
    """Watches the events that may precede the learner's last upload. Use it on all ranks, after joining."""

    def __init__(self, handler: CallbackHandler, member: Membership) -> None:
        self._handler = handler
        self._member = member
        self._joined_at = member.learner.global_step
        self._backup = Backup(member.parameters.run_tensors)
        self._has_backup = False
        tensors = member.parameters.run_tensors() if self._joined_at else {}
        shards = {name: local_shard(stored.tensor) for name, stored in tensors.items()}
        self._first_values = {name: _sample(shard) for name, shard in shards.items() if is_plain(shard)}
        self._watched_event: str | None = None
        # A backup is expensive, so these events are not watched again before evaluations.
        self._harmless_events: set[str] = set()

    def before_event(self, event: str, *, is_last: bool) -> None:
        """Back up the model before an event that precedes an evaluation, or that belongs to the last step."""
        if not self._joined_at or self._has_backup or (event in self._harmless_events and not is_last):
            return
        has_own_code = any(handles(callback, event) for callback in self._handler.callbacks)
        if any(self._member.data.gather(has_own_code)):
            self._backup.take()
            self._has_backup = True
            self._watched_event = event

    def before_last_events(self) -> None:
        """Back up the final model until :meth:`undo`, unless a backup from before a callback's copy is still held."""
        if self._joined_at and not self._has_backup:
            self._backup.take()
            self._has_backup = True

    def after_event(self) -> None:
        """Keep the backup only if a callback has written a copy into the model."""
        event, self._watched_event = self._watched_event, None
        if event is not None and not self._holds_copy():
            self._harmless_events.add(event)
            self.release()

    def before_evaluation(self, *, is_last: bool) -> bool:
        """Undo a copy before the last evaluation, and return whether an earlier evaluation will measure one."""
        if is_last:
            self.restore()
        return self._has_backup and not is_last

    def undo(self) -> None:
        """Call :meth:`restore`, and then :meth:`release`."""
        self.restore()
        self.release()

    def restore(self) -> None:
        """Restore the model and warn, if it still holds the copy."""
        if self._has_backup and self._holds_copy():
            self._backup.restore()
            if is_first_rank():
                logger.warning(
                    "%s A callback has replaced the weights, for example by their moving average. This process joined "
                    "at step %d, so the new weights may lack most of the training. The change is undone.",
                    self._member,
                    self._joined_at,
                )

    def release(self) -> None:
        """Delete the backup. Call this before the weights can change for another reason."""
        self._has_backup = False
        self._backup.close()

    def _holds_copy(self) -> bool:
        # For each reordered tensor, the squares of its change beyond those of this process's own training
        excesses: dict[str, float] = {}
        partly_changed: set[str] = set()
        for name, before, after in self._backup.changes(self._member.parameters.shapes):
            if not is_edit(before, after):
                old, first = _sample(before), self._first_values.get(name)
                excesses[name] = _squared_distance(old, _sample(after)) - _squared_distance(old, first)
            if before.dim() > 1 and (before == after).flatten(1).all(dim=1).any():
                partly_changed.add(name)
        of_ranks: list[tuple[dict[str, float], set[str]]] = self._member.data.gather((excesses, partly_changed))
        spared = {name for _, names in of_ranks for name in names}
        return sum(excess for of_rank, _ in of_ranks for name, excess in of_rank.items() if name not in spared) > 0


def _sample(shard: Tensor) -> Tensor:
    stride = shard.numel() // _NUM_SAMPLES | 1  # An even one would keep hitting the same columns.
    return shard.detach().reshape(-1)[::stride].to("cpu", copy=True).double()


def _squared_distance(values: Tensor, others: Tensor | None) -> float:
    """Compare two samples of a tensor. The result is 0 if the tensor has been replaced by one of another size."""
    if others is None or others.shape != values.shape:
        return 0.0
    return float((values - others).square().sum().nan_to_num(math.inf))
