"""Decides which auxiliary state from the learners becomes part of the run. Tensors are opaque values.

During training, a learner sends only state whose steps are merged. The state after its last step arrives before the
updates of that step, so it is held here until the learner leaves or the model is saved. It is accepted if they were.
"""

from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from hf_diloco.protocol import messages as ms


class Upload(NamedTuple):
    """The tensors of one message."""

    learner_id: int
    message: ms.AuxiliaryUpdate
    values: dict[str, Any]
    num_tokens: int = 0  # The learner has trained this many since it last started without a checkpoint.
    dataset: str = ""  # The learner reads this dataset, if the run distributes its data.


@dataclass
class _Sender:
    """What the syncer has received from one learner."""

    examined_until: int = 0  # An update from this inner step has passed the checks.
    rejected: set[int] = field(default_factory=set)  # The latest update of these fragments has not.
    has_ended: bool = False
    held: list[Upload] = field(default_factory=list)


class AuxiliaryAcceptance:
    """Follows the verdicts on each learner's updates, and applies them to its auxiliary state."""

    def __init__(self) -> None:
        self._senders: defaultdict[int, _Sender] = defaultdict(_Sender)
        self._processes: dict[int, str] = {}

    def join(self, learner_id: int, incarnation: str) -> None:
        """Record a connection. The verdicts on an earlier process do not apply to a new one."""
        if self._processes.get(learner_id) != incarnation:
            self._senders.pop(learner_id, None)
        self._processes[learner_id] = incarnation

        # A process that continues a checkpoint has the id of the one that saved it, and trains on.
        self._senders[learner_id].has_ended = False

    def forget(self, learner_id: int) -> None:
        """Drop the verdicts on a learner whose uploads are settled."""
        self._senders.pop(learner_id, None)
        self._processes.pop(learner_id, None)

    def record_update(self, learner_id: int, update: ms.Update, *, is_rejected: bool) -> None:
        """Record the verdict on an update. One without steps shows only that the learner has nothing left to merge."""
        sender = self._senders[learner_id]
        if is_rejected:
            sender.rejected.add(update.fragment_index)
            return
        sender.examined_until = max(sender.examined_until, update.at_step)
        if update.steps:
            sender.rejected.discard(update.fragment_index)

    def offer(self, upload: Upload) -> list[Upload]:
        """Return the upload if it is accepted at once."""
        sender = self._senders[upload.learner_id]
        if upload.message.occasion == "training":
            # The learner's background thread may send older values after its training thread has sent the last ones.
            return [] if sender.has_ended else [upload]
        sender.has_ended = True
        if not upload.message.unmerged_step:
            return [upload]
        if upload.message.is_oversized:
            self._keep_one_copy(upload)
        sender.held.append(upload)
        return []

    def _keep_one_copy(self, upload: Upload) -> None:
        """Hold an oversized tensor only for the learner with the most tokens, because more copies may not fit."""
        for sender in self._senders.values():
            for other in sender.held:
                is_better = upload.num_tokens >= other.num_tokens or sender.rejected
                loser = other if is_better else upload
                for name in upload.values.keys() & other.values.keys():
                    del loser.values[name]

    def settle(self, learner_id: int) -> list[Upload]:
        """Return the accepted uploads of a learner from which no further update will come, and drop its others."""
        sender = self._senders[learner_id]
        held, sender.held = sender.held, []
        if sender.rejected:
            return []

        # Steps that never arrived were not examined. Large tensors are still better than the run's much older ones.
        return [one for one in held if one.message.unmerged_step <= sender.examined_until or one.message.is_large]
