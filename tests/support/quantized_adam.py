"""An optimizer whose moments support as few operators as those of torchao's 8-bit and 4-bit Adam."""

import torch


class OpaqueMoment(torch.Tensor):
    """Has no operator at all."""

    def __new__(cls, stored):
        tensor = torch.Tensor._make_wrapper_subclass(cls, stored.shape, dtype=stored.dtype)
        tensor.stored = stored
        return tensor

    @classmethod
    def __torch_dispatch__(cls, operator, types, args, kwargs=None):
        raise NotImplementedError(operator)


class QuantizedMoment(OpaqueMoment):
    def dequantize(self):
        return self.stored.clone()


class AdamW8bit(torch.optim.Optimizer):
    """Wraps the moments of matrices. Like torchao, it keeps those of small tensors plain, and needs a tensor rate."""

    def __init__(self, parameters, lr, moment=QuantizedMoment):
        super().__init__(parameters, {"lr": torch.tensor(lr), "betas": (0.9, 0.99)})
        self.moment = moment

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            assert torch.is_tensor(group["lr"])
            for weight in group["params"]:
                state = self.state[weight]
                if not state:
                    wrap = self.moment if weight.dim() > 1 else torch.clone
                    state.update({key: wrap(torch.zeros_like(weight)) for key in ("exp_avg", "exp_avg_sq")}, step=0)
                state["step"] += 1
                first, second = (getattr(state[key], "stored", state[key]) for key in ("exp_avg", "exp_avg_sq"))
                first.lerp_(weight.grad, 1 - group["betas"][0])
                second.lerp_(weight.grad.square(), 1 - group["betas"][1])
                weight.sub_(group["lr"] * first / (second.sqrt() + 1e-8))
