"""Copy frozen parameters and buffers from the first learner, like DDP's broadcast from rank 0."""

from __future__ import annotations

import json
from collections.abc import Mapping

import torch
from safetensors.torch import load, save
from torch import Tensor

from hf_diloco.core import messages as ms
from hf_diloco.errors import MessageError
from hf_diloco.learner.agreement import Ranks
from hf_diloco.model.parameters import ModelParameters


class ConstantsClient:
    """Requests and collects the constants whose values differ from the run's.

    Args:
        digests: The hash of each constant that this learner would replace.
    """

    def __init__(self, digests: Mapping[str, str]) -> None:
        self.values: dict[str, Tensor] = {}
        self.is_complete = not digests
        self._digests = digests

    def handle(self, message: ms.Message, payload: Tensor | None) -> ms.NeedConstants | None:
        """Process a message from the syncer and return a request to send, if any. Each new connection repeats it.

        Raises:
            MessageError: The syncer sent a tensor that was not requested.
        """
        if self.is_complete:
            return None
        match message:
            case ms.Welcome(shares_constants=True):
                return ms.NeedConstants(digests=tuple(self._digests.items()))
            case ms.Welcome() | ms.Supplied():
                self.is_complete = True
            case ms.SupplyConstant(name=name):
                if name not in self._digests or payload is None:
                    raise MessageError(f"The syncer sent the unexpected tensor {name[:80]!r}.")
                self.values[name] = payload.clone().view(getattr(torch, message.dtype)).view(message.shape)
        return None


def adopt_constants(values: dict[str, Tensor], parameters: ModelParameters, ranks: Ranks) -> None:
    """Move rank 0's ``values`` into the model on all ranks, one tensor at a time. All ranks must call this."""

    def receive(name: str) -> Tensor:
        return load(ranks.share(None if ranks.rank else save({"value": values.pop(name)})))["value"]

    if names := json.loads(ranks.share(json.dumps(list(values)).encode())):
        parameters.load_constants((name, receive(name)) for name in names)
