"""Sends frozen parameters and buffers to a joining learner if its copies differ from the run's."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from safetensors.torch import save
from torch import Tensor

from hf_diloco.core.state_limits import MAX_TAPED_BYTES, smallest_within
from hf_diloco.links.base import SyncerLinks
from hf_diloco.model.digests import hash_tensor
from hf_diloco.protocol import messages as ms
from hf_diloco.storage import events
from hf_diloco.storage.global_model.initialization import InitialModel
from hf_diloco.storage.tape import Tape


class ConstantsService:
    """Serves the model's frozen parameters and buffers to the learners that request them."""

    def __init__(self, initial_model: InitialModel, links: SyncerLinks, tape: Tape) -> None:
        self._tape = tape
        self._initial_model = initial_model
        self._links = links
        self._requests: dict[int, ms.NeedConstants] = {}
        self._digests: dict[str, str] = {}

    def request(self, learner_id: int, message: ms.NeedConstants) -> None:
        """Respond to a learner's request, or queue it until the initial model has been fully uploaded."""
        self._requests[learner_id] = message
        self.answer_all()

    def forget(self, learner_id: int) -> None:
        """Drop the pending request of a disconnected learner."""
        self._requests.pop(learner_id, None)

    def answer_all(self, supplier: int | None = None) -> None:
        """Respond to all queued requests once the initial model has been uploaded.

        No tensors are sent to the learner with the ID ``supplier``, because it has just uploaded them.
        """
        while self._initial_model.complete and self._requests:
            learner_id, message = self._requests.popitem()
            model = self._initial_model
            names = [] if learner_id == supplier else self._needed(message)
            if state := {name: model.changed[name] for name in names if name in model.changed}:
                self._record(learner_id, state)
            for name in names:
                self._links.send(
                    [learner_id], *constant_message(name, model.constants[name], has_changed=name in state)
                )
            self._links.send([learner_id], ms.Supplied(), torch.empty(0, dtype=torch.uint8))

    def _needed(self, request: ms.NeedConstants) -> list[str]:
        model = self._initial_model
        own_state = {*request.buffers, *model.changed_at} if request.resumed_at else set()
        names = []
        for name, digest in request.digests:
            if name in own_state:
                is_needed = model.changed_at.get(name, 0) > request.resumed_at
            elif name in model.changed:
                is_needed = True
            else:
                is_needed = name in model.constants and digest not in ("", self._digest(name))
            if is_needed and name in model.constants:
                names.append(name)
        return names

    def _digest(self, name: str) -> str:
        """Return the hash of a tensor that training has not changed."""
        if name not in self._digests:
            tensor = self._initial_model.constants[name]
            self._digests[name] = hash_tensor(tensor, tuple(tensor.shape)).hex()
        return self._digests[name]

    def _record(self, learner_id: int, state: Mapping[str, Tensor]) -> None:
        names = smallest_within({name: value.nbytes for name, value in state.items()}, MAX_TAPED_BYTES)
        content = save({name: state[name] for name in names})
        self._tape.record(events.StateSent(learner_id=learner_id, content=content, num_omitted=len(state) - len(names)))


def constant_message(name: str, tensor: Tensor, *, has_changed: bool) -> tuple[ms.SupplyConstant, Tensor]:
    """Return the message and the payload that send a tensor to a joining learner."""
    dtype = str(tensor.dtype).removeprefix("torch.")
    message = ms.SupplyConstant(name=name, dtype=dtype, shape=tuple(tensor.shape), is_running=has_changed)
    return message, tensor.reshape(-1).view(torch.uint8)
