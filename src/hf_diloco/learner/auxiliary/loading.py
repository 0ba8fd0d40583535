"""Loads the run's auxiliary state when a learner joins or is reset, like DDP's broadcast from rank 0."""

import json

from safetensors.torch import load, save
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from hf_diloco.core.auxiliary import OPTIMIZER_SUMMARY
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.learner.ranks.agreement import Ranks
from hf_diloco.protocol import messages as ms


def request_for(parameters: ModelParameters, checkpoint_key: str, *, wants_summary: bool) -> ms.NeedAuxiliary:
    """Return a joining learner's request for all tensors of its model that the run stores."""
    digests = dict.fromkeys(sorted(parameters.running()), "") | parameters.shared_digests()
    if wants_summary:
        digests[OPTIMIZER_SUMMARY] = ""
    buffers = tuple(sorted(parameters.buffer_names()))
    restored = parameters.auxiliary_tensors() if checkpoint_key else {}
    with_nan = tuple(name for name, stored in restored.items() if name in digests and _has_nan(stored.tensor))
    return ms.NeedAuxiliary(
        digests=tuple(digests.items()), buffers=buffers, with_nan=with_nan, checkpoint_key=checkpoint_key
    )


def _has_nan(tensor: Tensor) -> bool:
    """Look at this rank's part of a tensor. Infinite values do not count, because masks and observers have them."""
    local = tensor.to_local() if isinstance(tensor, DTensor) else tensor
    is_plain = type(local) in (Tensor, nn.Parameter) and local.is_floating_point() and not local.is_meta
    return is_plain and bool(local.isnan().any())


def load_auxiliary(values: dict[str, Tensor], parameters: ModelParameters, ranks: Ranks) -> Tensor | None:
    """Broadcast ``values`` from rank 0 and load them into the model one at a time. Must be called on all ranks.

    Returns:
        The optimizer's summary on every rank, if it is among the values.
    """

    def receive(name: str) -> Tensor:
        return load(ranks.share(None if ranks.rank else save({"value": values.pop(name)})))["value"]

    names = json.loads(ranks.share(json.dumps(list(values)).encode()))
    if of_model := [name for name in names if name != OPTIMIZER_SUMMARY]:
        parameters.write_auxiliary((name, receive(name)) for name in of_model)
    return receive(OPTIMIZER_SUMMARY) if OPTIMIZER_SUMMARY in names else None
