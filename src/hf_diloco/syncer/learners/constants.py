"""Sends frozen parameters and buffers to a joining learner if its copies differ from the first learner's."""

from __future__ import annotations

import torch

from hf_diloco.links.base import SyncerLinks
from hf_diloco.model.digests import hash_tensor
from hf_diloco.protocol import messages as ms
from hf_diloco.storage.global_model.initialization import InitialModel


class ConstantsService:
    """Serves the model's frozen parameters and buffers to the learners that request them."""

    def __init__(self, initial_model: InitialModel, links: SyncerLinks) -> None:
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
            for name, digest in message.digests:
                if learner_id != supplier and name in self._initial_model.constants and digest != self._digest(name):
                    self._send(learner_id, name)
            self._links.send([learner_id], ms.Supplied(), torch.empty(0, dtype=torch.uint8))

    def _digest(self, name: str) -> str:
        if name not in self._digests:
            tensor = self._initial_model.constants[name]
            self._digests[name] = hash_tensor(tensor, tuple(tensor.shape)).hex()
        return self._digests[name]

    def _send(self, learner_id: int, name: str) -> None:
        tensor = self._initial_model.constants[name]
        message = ms.SupplyConstant(name=name, dtype=str(tensor.dtype).removeprefix("torch."), shape=(*tensor.shape,))
        self._links.send([learner_id], message, tensor.reshape(-1).view(torch.uint8))
