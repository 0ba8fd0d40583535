"""Collects what scripts write into the final model, in their last callbacks.

1. A learner that holds the final model says goodbye with ``will_amend``, and keeps its connection.
2. It sends the tensors that have changed since, if any, in ``AuxiliaryUpdate`` messages, and then ``Amended``.
3. The syncer combines the values like those of any last step, and saves the checkpoint and the model again.
4. Only then does it acknowledge ``Amended``, so a learner can warn if the syncer dies before the second save.

The first save does not wait for an amendment, so a failing callback cannot cost the run its result.

Edited trained parameters are stored like frozen ones, and take precedence in an export. The fragments stay as the tape
records them, so a run that is extended or branched continues without those edits.
"""

from dataclasses import replace

from torch import Tensor

from hf_diloco import timebase as time
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.errors import MessageError
from hf_diloco.links.base import SyncerLinks
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.syncer.auxiliary.acceptance import Upload
from hf_diloco.protocol.syncer.membership.hangs import HUNG_SECONDS
from hf_diloco.protocol.syncer.membership.members import Members
from hf_diloco.storage.global_model.auxiliary import AuxiliaryState
from hf_diloco.syncer.status.accounting import Ledger


class Amendments:
    """The syncer's side of ``ReportingLink.amend``."""

    def __init__(self, saved: AuxiliaryState, members: Members, ledger: Ledger, links: SyncerLinks) -> None:
        self._saved = saved
        self._members = members
        self._ledger = ledger
        self._links = links
        self._received = AuxiliaryState()
        self._deadlines: dict[int, float] = {}
        self._senders: set[int] = set()
        self._is_closed = False

    def expect(self, learner_id: int) -> None:
        """Wait for a learner's amendment, until the learner has been silent for as long as one that hangs."""
        self._deadlines[learner_id] = time.monotonic() + self._members[learner_id].timeout(HUNG_SECONDS)

    def forget(self, learner_id: int) -> None:
        """Stop waiting for a learner."""
        self._deadlines.pop(learner_id, None)

    def take(self, learner_id: int, message: ms.Message, payload: Tensor | None, layout: FragmentLayout) -> None:
        """Handle a message that follows a goodbye. Raise ``MessageError`` if an amendment is invalid or too late."""
        if learner_id not in self._deadlines:
            return
        self.expect(learner_id)
        if isinstance(message, ms.Amended):
            self.forget(learner_id)
        elif isinstance(message, ms.AuxiliaryUpdate):
            if self._is_closed:
                raise MessageError("its last edits came too late for the saved model")
            tokens = {who: account.tokens_trained for who, account in self._ledger.accounts.items()}
            values = self._saved.unpack(payload, layout.shapes)
            trained = values.keys() & layout.shapes.keys()
            # An amendment bypasses the detection of faults, so a suspect learner must not replace trained weights.
            if trained and self._ledger.account(learner_id).num_refused:
                raise MessageError(
                    f"its last callbacks changed {min(trained)!r}, but the syncer has rejected an earlier update of "
                    "this learner as faulty, so RUN_DIR/model does not get its change. A large edit during training, "
                    "such as pruning, also looks like a fault. Make such an edit before the training of a new run"
                )
            # Like an oversized tensor, a trained one comes from one learner. A mean of two pruned ones is not pruned.
            weights = {name: values.pop(name) for name in trained}
            for part, content in ((message, values), (replace(message, is_oversized=True), weights)):
                upload = Upload(learner_id, part, content, tokens[learner_id])
                self._received.add(upload, tokens, step=0, sync_every=0)  # All amendments are equally recent.
            self._ledger.bytes_received += 0 if payload is None else payload.numel()
            self._senders.add(learner_id)
            self._links.send([learner_id], ms.AuxiliaryReceived())

    def awaited(self, now: float) -> list[int]:
        """Return the learners whose amendment may still come."""
        return sorted(who for who, deadline in self._deadlines.items() if now < deadline and not self._is_closed)

    def wait_notes(self, now: float) -> list[str]:
        """Describe the wait for those learners."""
        return [
            f"The syncer waits for the last callbacks of learner {learner_id}, which may change the "
            "model, until that learner counts as hung. To keep the model as it is, stop the syncer with Ctrl-C."
            for learner_id in self.awaited(now)[:1]
        ]

    def apply(self, outer_step: int) -> bool:
        """Put the amendments into the model's state, refuse later ones, and return whether there were any."""
        self._is_closed = True
        self._saved.update(self._received.changed, outer_step)
        return bool(self._received.changed)

    def confirm(self) -> None:
        """Tell the learners whose amendment was complete that it is saved."""
        self._links.send(sorted(self._senders - self._deadlines.keys()), ms.AuxiliaryReceived())
