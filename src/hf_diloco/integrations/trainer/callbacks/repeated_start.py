"""Protects the trained weights from a script that begins again in the middle of the run.

A process without a checkpoint sends ``on_train_begin``, and ``on_step_begin`` for step 0. Callbacks may initialize
layers there, as they did when the run began.
"""

import logging
from collections import defaultdict

from transformers.trainer_callback import CallbackHandler

from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.integrations.shared.setup.rank_store import is_first_rank
from hf_diloco.integrations.trainer.callbacks.own_code import handles
from hf_diloco.learner.leader import Leader
from hf_diloco.learner.model.stash import Backup
from hf_diloco.learner.model.stored import Rows

logger = logging.getLogger(__name__)


class RepeatedStart:
    """Undoes what callbacks write into the trained weights during an event. Create it on all ranks, after joining."""

    def __init__(self, handler: CallbackHandler, member: Membership) -> None:
        self._handler = handler
        self._member = member
        self._backup = Backup(lambda: member.parameters.stored)
        self._event = ""
        self._untrained_rows = _untrained_rows(member)

    def before(self, event: str) -> None:
        """Back up the weights, if a callback may change them."""
        if any(handles(callback, event) for callback in self._handler.callbacks):
            self._event = event
            self._backup.take()

    def undo(self) -> None:
        """Restore the weights, if they have been backed up since the last call."""
        changed = next((name for name, _, _ in self._backup.changes(self._member.parameters.shapes)), None)
        if changed is not None:
            self._backup.restore(trusts_checksums=True, kept=self._untrained_rows)
            if is_first_rank():
                text = "%s A callback changes %r in %s, as at the start of the run. The trained weights are restored."
                logger.warning(text, self._member, changed, self._event)
        self.close()

    def close(self) -> None:
        """Delete the backup."""
        self._backup.close()


def _untrained_rows(member: Membership) -> dict[str, list[Rows]]:
    """Return the rows of the fragments that have never been merged, and so still lack their initialization."""
    last_merges = member.learner.last_merges if isinstance(member.learner, Leader) else []
    rows = defaultdict(list)
    for fragment, outer_step in member.data.gather(last_merges)[0]:
        for piece in fragment.slices if outer_step == 0 else ():
            rows[piece.name].append(Rows(piece.first_row, piece.last_row))
    return dict(rows)
