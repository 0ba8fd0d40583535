"""Receives, journals and serves the auxiliary state. The package `protocol.syncer.auxiliary` decides on it."""

from collections.abc import Callable, Iterable, Mapping

import torch
from safetensors.torch import save
from torch import Tensor

from hf_diloco.core.auxiliary import MAX_TAPED_BYTES, OPTIMIZER_SUMMARY, large_names, smallest_within
from hf_diloco.core.quality_warnings import outdated_tensors_warning
from hf_diloco.links.base import SyncerLinks
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.ancestry import Ancestry
from hf_diloco.protocol.shard_messages import UpdateArrived
from hf_diloco.protocol.syncer.auxiliary.acceptance import AuxiliaryAcceptance, Upload
from hf_diloco.protocol.syncer.auxiliary.handover import RunValues, kept_in_reset, kept_on_joining
from hf_diloco.storage import events
from hf_diloco.storage.auxiliary_journal import write_auxiliary
from hf_diloco.storage.base_model.digests import hash_tensor
from hf_diloco.storage.global_model.auxiliary import AuxiliaryState, of_model
from hf_diloco.storage.global_model.initialization import InitialModel
from hf_diloco.storage.journal import Journal
from hf_diloco.storage.migrations.adapter_statistics import without_unstored_statistics
from hf_diloco.storage.tape import Tape
from hf_diloco.syncer.status.accounting import Ledger


class AuxiliaryService:
    """Exchanges auxiliary state with the connected learners."""

    def __init__(
        self,
        initial_model: InitialModel,
        links: SyncerLinks,
        tape: Tape,
        journal: Journal,
        ledger: Ledger,
        ancestry: Ancestry,
        sync_every: int,
        outer_step: Callable[[], int],
    ) -> None:
        self._initial_model = initial_model
        self._state: AuxiliaryState = initial_model.auxiliary
        self._links = links
        self._tape = tape
        self._journal = journal
        self._ledger = ledger
        self._ancestry = ancestry
        self._sync_every = sync_every
        self._outer_step = outer_step
        self._acceptance = AuxiliaryAcceptance()
        self._hellos: dict[int, ms.Hello] = {}
        self._requests: dict[int, tuple[ms.NeedAuxiliary, str]] = {}  # Each has its learner's dataset.
        self._digests: dict[str, str] = {}
        self._is_saved = False

        # Each learner had trained this many tokens when it last started without a checkpoint. Its oversized tensors
        # then began again from the run's, which lack those tokens.
        self._num_forgotten_tokens: dict[int, int] = {}

        # Each learner has announced these tensors, and their last values are not accepted yet.
        self._awaited: dict[int, set[str]] = {}

        # These learners have sent an invalid update, and none has been accepted since.
        self._invalid: set[int] = set()

    def join(self, learner_id: int, hello: ms.Hello) -> None:
        """Record that a learner has connected."""
        self._requests.pop(learner_id, None)
        self._hellos[learner_id] = hello
        if not (hello.held or hello.resumed_at):
            self._num_forgotten_tokens[learner_id] = self._ledger.account(learner_id).tokens_trained
        self._acceptance.join(learner_id, hello.incarnation)

    def leave(self, learner_id: int, *, is_final: bool) -> None:
        """Record that a learner sends nothing more on this connection or, with ``is_final``, from this process."""
        self._requests.pop(learner_id, None)
        self._settle(learner_id)
        if is_final:
            self._state.on_leave(learner_id)

    def retire(self, learner_id: int) -> None:
        """Forget a learner that departed long ago. Its accepted values stay."""
        self._hellos.pop(learner_id, None)
        self._num_forgotten_tokens.pop(learner_id, None)
        self._invalid.discard(learner_id)
        self._acceptance.forget(learner_id)

    def record_update(self, arrived: UpdateArrived, *, is_rejected: bool) -> None:
        """Record the verdict on an update of the parameters."""
        self._acceptance.record_update(arrived.learner_id, arrived.update, is_rejected=is_rejected)
        if is_rejected and arrived.problem:
            self._invalid.add(arrived.learner_id)
        elif not is_rejected and arrived.update.steps:
            self._invalid.discard(arrived.learner_id)

    def take(
        self,
        learner_id: int,
        message: ms.NeedAuxiliary | ms.AuxiliaryChanged | ms.AuxiliaryUpdate,
        payload: Tensor | None,
        dataset: str,
    ) -> None:
        """Handle a message from a reader of ``dataset``. Raise ``MessageError`` if it is invalid."""
        is_open = self._initial_model.complete and not self._is_saved
        match message:
            case ms.NeedAuxiliary():
                self._requests[learner_id] = message, dataset
                self.answer_all()
            case ms.AuxiliaryChanged() if is_open:
                # The values of a tensor that training has created never arrive, so it ends up as outdated.
                stored = self._state.tensors.keys()
                self._awaited[learner_id] = set(without_unstored_statistics(dict.fromkeys(message.names), stored))
                self._state.announce(stored & message.names)
            case ms.AuxiliaryUpdate():
                if is_open:
                    num_tokens = self._ledger.account(learner_id).tokens_trained
                    num_tokens -= self._num_forgotten_tokens.get(learner_id, 0)
                    upload = Upload(learner_id, message, self._state.unpack(payload), num_tokens, dataset)
                    self._store(self._acceptance.offer(upload))
                if message.occasion != "training":
                    self._links.send([learner_id], ms.AuxiliaryReceived())

    def finish(self) -> None:
        """Compute the state of the model that is saved now, and warn if part of it is out of date."""
        for learner_id in self._hellos:
            self._settle(learner_id)
        self._state.finish(self._tokens_by_learner())
        self._is_saved = True
        if warning := outdated_tensors_warning(self._state.outdated_steps()):
            self._tape.warn(warning)

    def _settle(self, learner_id: int) -> None:
        self._store(self._acceptance.settle(learner_id))
        self._state.mark_outdated(self._awaited.pop(learner_id, ()), self._outer_step() - self._sync_every)

    def _store(self, uploads: Iterable[Upload]) -> None:
        for upload in uploads:
            step = self._outer_step()
            if upload.message.occasion == "training":
                step = min(upload.message.global_step, step)
            else:
                self._awaited.get(upload.learner_id, set()).difference_update(upload.values)
            if renewed := self._state.add(upload, self._tokens_by_learner(), step, self._sync_every):
                write_auxiliary(self._journal, self._tape, renewed, step)

    def _tokens_by_learner(self) -> dict[int, int]:
        return {learner_id: account.tokens_trained for learner_id, account in self._ledger.accounts.items()}

    def answer_all(self, supplier: int | None = None) -> None:
        """Respond to all queued requests once the initial model has been uploaded.

        No tensors are sent to the learner with the ID ``supplier``, because it has just uploaded them.
        """
        while self._initial_model.complete and self._requests:
            learner_id, (request, dataset) = self._requests.popitem()
            if learner_id != supplier:
                self._answer(learner_id, request, dataset)
            self._links.send([learner_id], ms.Supplied(), torch.empty(0, dtype=torch.uint8))

    def _answer(self, learner_id: int, request: ms.NeedAuxiliary, dataset: str) -> None:
        state = self._state
        changed = state.changed_for(dataset)
        values = state.tensors | changed
        kept = self._kept(learner_id, request)

        # Training may have changed the learner's copies of these, so a difference is no reason for a warning.
        trained = {*request.buffers, *state.changed_at} if self._hellos[learner_id].resumed_at else set()
        if request.reset_number:
            trained = set(values)
        taped = {}
        for name, digest in request.digests:
            if name in kept or name not in values:
                continue
            if name in changed or (name in trained and digest != self._digest(name)):
                taped[name] = values[name]
            elif digest not in ("", self._digest(name)):
                self._links.send([learner_id], *auxiliary_message(name, values[name], has_changed=False))
        if taped:
            self._record(learner_id, taped, request.reset_number)
        for name, value in taped.items():
            self._links.send([learner_id], *auxiliary_message(name, value, has_changed=True))

    def _kept(self, learner_id: int, request: ms.NeedAuxiliary) -> set[str]:
        tensors = self._state.tensors
        changed_at = {name: step for name, step in self._state.changed_at.items() if name in tensors}
        run = RunValues(changed_at, large_names({name: tensors[name].nbytes for name in changed_at}))
        if request.reset_number:
            return kept_in_reset(run, self._outer_step(), self._sync_every, was_invalid=learner_id in self._invalid)
        was_faulty = self._ledger.account(learner_id).num_refused > 0
        return kept_on_joining(self._hellos[learner_id], request, run, self._ancestry, was_faulty=was_faulty)

    def _digest(self, name: str) -> str:
        """Return the hash of a tensor that training has not changed."""
        if name not in self._digests:
            tensor = self._state.tensors[name]
            self._digests[name] = hash_tensor(tensor, tuple(tensor.shape)).hex()
        return self._digests[name]

    def _record(self, learner_id: int, values: Mapping[str, Tensor], reset_number: int) -> None:
        """Write what a learner loads to the tape. The summary affects every later step, so it is never left out."""
        sizes = {name: value.nbytes for name, value in of_model(values).items()}
        names = values.keys() & {*smallest_within(sizes, MAX_TAPED_BYTES), OPTIMIZER_SUMMARY}
        event = events.StateSent(
            learner_id=learner_id,
            content=save({name: values[name] for name in names}),
            num_omitted=len(values) - len(names),
            reset_number=reset_number,
        )
        self._tape.record(event)


def auxiliary_message(name: str, tensor: Tensor, *, has_changed: bool) -> tuple[ms.SupplyAuxiliary, Tensor]:
    """Return the message and the payload that send a tensor to a learner."""
    dtype = str(tensor.dtype).removeprefix("torch.")
    message = ms.SupplyAuxiliary(name=name, dtype=dtype, shape=tuple(tensor.shape), is_running=has_changed)
    return message, tensor.reshape(-1).view(torch.uint8)
