"""Copy frozen parameters and buffers from the first learner, like DDP's broadcast from rank 0."""

from __future__ import annotations

import json
from collections.abc import Mapping

import torch
from safetensors.torch import load, save
from torch import Tensor

from hf_diloco.errors import MessageError
from hf_diloco.learner.agreement import Ranks
from hf_diloco.model.parameters import ModelParameters
from hf_diloco.protocol import messages as ms


class ConstantsClient:
    """Fetches the frozen parameters and buffers that differ between this learner and the syncer.

    Args:
        digests: The hash of each local tensor that may be replaced, by name.
    """

    def __init__(self, digests: Mapping[str, str]) -> None:
        self.values: dict[str, Tensor] = {}
        self.is_complete = not digests
        self._digests = digests

    def handle(self, message: ms.Message, payload: Tensor | None) -> ms.NeedConstants | None:
        """Process a message from the syncer and return the request to send in response, if any.

        Raises:
            MessageError: The syncer sent a tensor that was not requested.
        """
        if self.is_complete:
            return None
        match message:
            case ms.Welcome(shares_constants=True):  # the request is repeated after a reconnect
                return ms.NeedConstants(digests=tuple(self._digests.items()))
            case ms.Welcome() | ms.Supplied():
                self.is_complete = True
            case ms.SupplyConstant(name=name):
                if name not in self._digests or payload is None:
                    raise MessageError(f"The syncer sent the unexpected tensor {name[:80]!r}.")
                self.values[name] = payload.clone().view(getattr(torch, message.dtype)).view(message.shape)
        return None


def adopt_constants(values: dict[str, Tensor], parameters: ModelParameters, ranks: Ranks) -> None:
    """Broadcast ``values`` from rank 0 and load them into the model one at a time. Must be called on all ranks."""

    def receive(name: str) -> Tensor:
        return load(ranks.share(None if ranks.rank else save({"value": values.pop(name)})))["value"]

    if names := json.loads(ranks.share(json.dumps(list(values)).encode())):
        parameters.load_constants((name, receive(name)) for name in names)
