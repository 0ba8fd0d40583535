"""Detects a moving average of the weights (EMA), which steps after the end of the run would erase.

Scripts keep such an average in modules, lists or dictionaries, so it is recognized by its behavior. Once the model and
its optimizer stand still, nothing else that has the shapes of the parameters keeps changing.
"""

import gc
import weakref
from typing import NamedTuple

import torch
from torch import Tensor, nn

from hf_diloco.learner.model.stored import local_shard

_NUM_SAMPLES = 64
# A batch or an activation can have the shape of one parameter by chance.
_MIN_SHAPES = 2


class _Copy(NamedTuple):
    tensor: weakref.ref[Tensor]
    shape: torch.Size
    sample: Tensor

    def has_changed(self) -> bool:
        """Return whether the tensor has other values, or has been replaced by a new one."""
        tensor = self.tensor()
        return tensor is None or (_is_readable(tensor) and not torch.equal(_sample(tensor), self.sample))


class WeightCopies:
    """Watches all tensors of this process that have the shape of a trained parameter. It waits for their devices."""

    @torch.no_grad()  # Otherwise, the shard of a DTensor would be a new view.
    def __init__(self, model: nn.Module) -> None:
        trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
        gradients = [parameter.grad for parameter in trained if parameter.grad is not None]
        own_ids = {id(local_shard(tensor)) for tensor in (*trained, *gradients, *model.buffers())}
        whole_shapes = {getattr(parameter, "ds_shape", parameter.shape) for parameter in trained}
        shapes = whole_shapes | {local_shard(parameter).shape for parameter in trained}
        self._min_shapes = min(len(whole_shapes), _MIN_SHAPES)
        # A copy that is already garbage would later look as if it had been replaced.
        gc.collect()
        tensors = [one for one in gc.get_objects() if type(one) is Tensor or type(one) is nn.Parameter]
        self._copies = [
            _Copy(weakref.ref(tensor), tensor.shape, _sample(tensor))
            for tensor in tensors
            if id(tensor) not in own_ids and _is_readable(tensor) and tensor.shape in shapes
        ]

    def have_changed(self) -> bool:
        """Return whether the script has updated a copy of its weights since this object was created."""
        return len({copy.shape for copy in self._copies if copy.has_changed()}) >= self._min_shapes


def _is_readable(tensor: Tensor) -> bool:
    if not tensor.is_floating_point() or tensor.is_meta or tensor.is_nested:
        return False
    # FSDP frees the memory of tensors that it keeps, and sparse tensors have no storage to ask.
    try:
        return tensor.numel() > 0 and tensor.untyped_storage().nbytes() > 0
    except RuntimeError:
        return False


def _sample(tensor: Tensor) -> Tensor:
    stride = tensor.numel() // _NUM_SAMPLES + 1
    return tensor.detach().reshape(-1)[::stride].cpu().double().nan_to_num()
