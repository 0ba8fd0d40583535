"""Copy the run's frozen parameters and buffers when a learner joins, like DDP's broadcast from rank 0."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping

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
        resumed_at: The step of the checkpoint that the model was loaded from, if any.
        buffers: The names of the buffers among the tensors.

    Attributes:
        differing: The names of the received tensors that differ although training has not changed them.
    """

    def __init__(self, digests: Mapping[str, str], resumed_at: int = 0, buffers: Iterable[str] = ()) -> None:
        self.values: dict[str, Tensor] = {}
        self.differing: set[str] = set()
        self.is_complete = not digests
        self._digests = digests
        self._request = ms.NeedConstants(digests=tuple(digests.items()), resumed_at=resumed_at, buffers=tuple(buffers))

    @classmethod
    def of_model(cls, parameters: ModelParameters, resumed_at: int) -> ConstantsClient:
        """Create the client for all tensors of a model that the run stores."""
        digests = dict.fromkeys(sorted(parameters.running()), "") | parameters.shared_digests()
        return cls(digests, resumed_at, sorted(parameters.buffer_names()))

    def handle(self, message: ms.Message, payload: Tensor | None) -> ms.NeedConstants | None:
        """Process a message from the syncer and return the request to send in response, if any.

        Raises:
            MessageError: The syncer sent a tensor that was not requested.
        """
        if self.is_complete:
            return None
        match message:
            case ms.Welcome(shares_constants=True):  # the request is repeated after a reconnect
                return self._request
            case ms.Welcome() | ms.Supplied():
                self.is_complete = True
            case ms.SupplyConstant(name=name):
                if name not in self._digests or payload is None:
                    raise MessageError(f"The syncer sent the unexpected tensor {name[:80]!r}.")
                self.values[name] = payload.clone().view(getattr(torch, message.dtype)).view(message.shape)
                if not message.is_running:
                    self.differing.add(name)
        return None


def adopt_constants(values: dict[str, Tensor], parameters: ModelParameters, ranks: Ranks) -> None:
    """Broadcast ``values`` from rank 0 and load them into the model one at a time. Must be called on all ranks."""

    def receive(name: str) -> Tensor:
        return load(ranks.share(None if ranks.rank else save({"value": values.pop(name)})))["value"]

    if names := json.loads(ranks.share(json.dumps(list(values)).encode())):
        parameters.load_constants((name, receive(name)) for name in names)
