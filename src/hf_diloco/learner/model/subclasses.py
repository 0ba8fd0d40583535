"""Reads tensors whose class implements its own operators, such as the quantized weights and moments of torchao.

Such a *wrapper* keeps its data in inner tensors, and may support little more than a forward pass. It is *opaque* if it
cannot even be converted to a plain tensor, as with packed int4 layouts.
"""

from typing import cast

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor, Partial


def is_wrapper(tensor: Tensor) -> bool:
    """Return whether a tensor's class implements its own operators. The parameters of bitsandbytes do not."""
    return type(tensor).__torch_dispatch__ is not Tensor.__torch_dispatch__


def is_opaque(tensor: Tensor) -> bool:
    """Return whether :func:`plain_values` cannot read a tensor."""
    try:
        plain_values(tensor)
    except torch.OutOfMemoryError:
        raise
    except Exception:  # Libraries refuse an operator with errors of many types, including failed assertions.
        return True
    return False


def plain_values(tensor: Tensor) -> Tensor:
    """Return the values that a wrapper stands for, on its device. Any other tensor is returned as it is."""
    if not is_wrapper(tensor):
        return tensor
    if hasattr(tensor, "get_original_weight"):  # In torchao's NF4, `dequantize` is an internal helper.
        return cast(Tensor, tensor.get_original_weight())
    if type(tensor).dequantize is not Tensor.dequantize:
        return tensor.dequantize()
    values = torch.empty(tensor.shape, dtype=tensor.dtype, device=tensor.device)
    values.copy_(tensor)
    return values


def local_values(tensor: Tensor) -> Tensor | None:
    """Return this rank's part of an optimizer's tensor as a plain, dense tensor, or None if it is opaque."""
    local = tensor.to_local() if isinstance(tensor, DTensor) else tensor
    return None if is_opaque(local) else plain_values(local).detach().to_dense()


def is_finite(tensor: Tensor) -> bool:
    """Return whether a tensor has no NaN or inf that can be read. All ranks of a DTensor must make this call."""
    values = local_values(tensor)
    flag = torch.ones((), device=tensor.device) if values is None else values.isfinite().all().float()
    if isinstance(tensor, DTensor):
        flag = DTensor.from_local(flag, tensor.device_mesh, [Partial("min")] * tensor.device_mesh.ndim).full_tensor()
    return bool(flag)


def inner_bytes(tensor: Tensor) -> Tensor:
    """Return the data of a wrapper as one vector of bytes on the CPU. The inner tensors may be wrappers too."""
    if not is_wrapper(tensor):
        return tensor.detach().cpu().contiguous().view(-1).view(torch.uint8)
    if hasattr(tensor, "__tensor_flatten__"):
        names, _ = tensor.__tensor_flatten__()
    else:
        names = [name for name, value in vars(tensor).items() if isinstance(value, Tensor)]
    parts = [inner_bytes(getattr(tensor, name)) for name in sorted(names)]
    return torch.cat(parts) if parts else torch.empty(0, dtype=torch.uint8, device="cpu")
