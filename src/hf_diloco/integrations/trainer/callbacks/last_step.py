"""Shows the final global model to the last events of the callbacks, and saves what they write into it.

Their edits reach the syncer as an amendment. See :mod:`hf_diloco.syncer.learners.amendments`.
"""

from collections.abc import Callable

from torch import Tensor
from transformers.trainer_callback import CallbackHandler

from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.integrations.shared.saving.last_edits import LastEdits
from hf_diloco.integrations.trainer.callbacks.own_code import handles
from hf_diloco.learner.model.changes import ChangeDetector
from hf_diloco.learner.model.stored import Stored, checksum, is_plain, local_shard

# These can come between the last `on_step_end` and `on_train_end`.
_LATER_EVENTS = ("on_log", "on_prediction_step", "on_evaluate", "on_save", "on_epoch_end")


class LastStep:
    """Finds and uploads the edits of the final model. Use it on all ranks, after joining."""

    def __init__(self, handler: CallbackHandler, member: Membership) -> None:
        self._member = member
        self._parameters = member.parameters
        self._edits = LastEdits(member)
        self._state_changes = ChangeDetector(self._state())
        self._final_buffers: dict[str, int] = {}  # checksums, because a sample misses a sparse write
        self._is_expected = False  # The syncer will wait for an amendment, but the final model has not arrived yet.
        self._is_watching = False
        self._checksums: dict[str, int] = {}  # of the trained weights, after the latest event
        self._values: dict[str, Tensor] = {}  # of the edited tensors
        self.awaits_train_end = False  # Trained weights are edited, and that event may still swap them back.
        has_own_code = any(handles(callback, *_LATER_EVENTS) for callback in handler.callbacks)
        self.has_later_callbacks = any(member.data.gather(has_own_code))
        if self.has_later_callbacks and not member.has_ended:
            self._expect_amendment()

    @property
    def must_raise(self) -> bool:
        """Whether an edit is lost, and no guard can fail the learner after its script has ended."""
        return self._edits.must_raise

    def finish_first(self, ending: Callable[[], None]) -> None:
        """Call ``ending`` now, unless training changes frozen parameters, whose last values all must average."""
        if self._on_any_rank(self._changed_state() - self._parameters.buffer_names()):
            return
        self._expect_amendment()
        ending()
        self.watch()

    def _expect_amendment(self) -> None:
        self._is_expected = True
        self._edits.expect()

    def watch(self) -> bool:
        """Begin to look for edits if the final model has arrived, and return whether they are still collected."""
        if self._is_expected and self._member.holds_global:
            self._is_expected, self._is_watching = False, True
            self._state_changes = ChangeDetector(self._state())
            self._final_buffers = self._buffer_checksums()
        return self._is_watching

    def after_callbacks(self) -> None:
        """Amend the model, unless a later event may edit it, or swap trained weights back after the evaluation."""
        if not self._is_watching:
            return
        edited = self._edited_weights()
        self._member.has_edited_final_model = bool(edited or self._on_any_rank(self._changed_state()))
        if not (edited or self.has_later_callbacks):
            self.amend()

    def amend(self) -> None:
        """Read the edits that have lasted, and upload them unless :attr:`awaits_train_end`. Idempotent."""
        if not self.watch():
            return
        self._is_watching = False
        learner = self._member.learner
        if edited := self._edited_weights():
            self._global_checksums, learner.checksums = learner.checksums, self._checksums
            self.awaits_train_end = True
        self._values = self._parameters.read_whole(edited | self._on_any_rank(self._changed_state()))
        if not self.awaits_train_end:
            self._edits.upload(self._values)

    def _edited_weights(self) -> set[str]:
        self._checksums = self._parameters.checksums()
        edited = self._checksums.items() - self._member.learner.checksums.items()
        return self._on_any_rank({name for name, _ in edited})

    def after_train_end(self) -> None:
        """Upload the edits, without the trained weights if a callback has restored the global ones."""
        # If the edit has not touched the shard of rank 0, the checksums cannot show a swap.
        if self._checksums != self._global_checksums and self._parameters.checksums() == self._global_checksums:
            self._values = {name: one for name, one in self._values.items() if name not in self._checksums}
        self._edits.upload(self._values)

    def _on_any_rank(self, names: set[str]) -> set[str]:
        return set().union(*self._member.data.gather(names))

    def _changed_state(self) -> set[str]:
        self._state_changes.check(self._state(), wait=True)
        written = self._final_buffers.items() - self._buffer_checksums().items()
        return self._state_changes.changed | {name for name, _ in written}

    def _buffer_checksums(self) -> dict[str, int]:
        tensors = self._parameters.auxiliary_tensors()
        shards = {name: local_shard(tensors[name].tensor) for name in self._parameters.buffer_names()}
        return {name: checksum(shard) for name, shard in shards.items() if is_plain(shard)}

    def _state(self) -> dict[str, Stored]:
        tensors = self._parameters.auxiliary_tensors()
        return {name: tensors[name] for name in self._parameters.saved_names()}
