"""Muon for the small models of the quality benchmarks."""

from collections import defaultdict
from collections.abc import Sequence

import torch
from torch import Tensor


class Float32Muon(torch.optim.Optimizer):
    """Muon as in ``torch.optim.Muon(adjust_lr_fn="match_rms_adamw")``, for matrices of one shape or its transpose.

    PyTorch's implementation multiplies in bf16, which is very slow on CPUs without bf16 instructions.
    """

    def __init__(self, parameters: Sequence[Tensor], weight_decay: float) -> None:
        super().__init__(parameters, {"lr": 0.0, "momentum": 0.95, "weight_decay": weight_decay})

    @torch.no_grad()
    def step(self) -> None:
        (group,) = self.param_groups
        weights = group["params"]
        gradients = torch.stack([_wide(weight.grad) for weight in weights])
        momentum = self.state[weights[0]].setdefault("momentum", torch.zeros_like(gradients))
        momentum.lerp_(gradients, 1 - group["momentum"])
        updates = gradients.lerp_(momentum, group["momentum"])
        updates /= updates.norm(dim=(1, 2), keepdim=True).clamp(min=1e-7)
        for _ in range(5):
            gram = updates @ updates.mT
            updates = updates.baddbmm(gram.baddbmm(gram, gram, beta=-4.775, alpha=2.0315), updates, beta=3.4445)
        for weight, update in zip(weights, updates, strict=True):
            weight.mul_(1 - group["lr"] * group["weight_decay"])
            _wide(weight).sub_(update, alpha=group["lr"] * 0.2 * max(weight.shape) ** 0.5)


def _wide(matrix: Tensor) -> Tensor:
    return matrix.T if matrix.shape[0] > matrix.shape[1] else matrix


def muon_optimizers(weights: dict[str, Tensor], weight_decay: float) -> list[torch.optim.Optimizer]:
    by_shape, others = defaultdict(list), []
    for name, weight in weights.items():
        is_hidden = weight.dim() == 2 and ".layers." in name
        (by_shape[_wide(weight).shape] if is_hidden else others).append(weight)
    muons = [Float32Muon(matrices, weight_decay) for matrices in by_shape.values()]
    return [*muons, torch.optim.AdamW(others, weight_decay=weight_decay, fused=True)]
