"""Trains the quality benchmarks' Llamas in C, because PyTorch's overhead dominates at their size.

The model remains a Transformers model, and tests/benchmarking/test_quality_benchmark.py compares its
training with PyTorch's.
"""

import ctypes
import subprocess
import tempfile
from collections.abc import Callable
from functools import cache
from pathlib import Path

import torch
from torch import Tensor, nn


@cache
def _compile(**sizes: int) -> ctypes.CDLL:
    definitions = [f"-D{name}={size}" for name, size in sizes.items()]
    source = Path(__file__).resolve().with_suffix(".c")
    with tempfile.TemporaryDirectory() as directory:
        options = ["-O3", "-march=native", "-ffast-math", "-mrecip=none", "-fPIC", *definitions]
        subprocess.run(["gcc", *options, "-c", source, "-o", "llama.o"], cwd=directory, check=True)
        # Linking with -ffast-math would change how the whole process treats denormal numbers.
        subprocess.run(["gcc", "-shared", "llama.o", "-lm", "-o", "llama.so"], cwd=directory, check=True)
        library = ctypes.CDLL(f"{directory}/llama.so")
    library.batch_loss.argtypes = [*[ctypes.c_void_p] * 4, ctypes.c_int]
    library.batch_loss.restype = ctypes.c_double
    library.adamw.argtypes = [*[ctypes.c_void_p] * 4, ctypes.c_int, *[ctypes.c_float] * 4, ctypes.c_double]
    library.forward.argtypes = [ctypes.c_void_p] * 4
    library.backward.argtypes = [ctypes.c_void_p] * 5
    return library


@cache
def _activations(library: ctypes.CDLL, num_sequences: int) -> list[Tensor]:
    return [torch.empty(library.pass_bytes(), dtype=torch.uint8) for _ in range(num_sequences)]


class FusedAdamW(torch.optim.AdamW):
    """AdamW in C for ``weights`` that are views of ``flat``. Learners recognize its name and its state."""

    def __init__(self, library: ctypes.CDLL, flat: Tensor, weights: list[Tensor]) -> None:
        super().__init__(weights)
        self._library = library
        self._flat = flat

    def _create_state(self) -> None:
        weights = self.param_groups[0]["params"]
        self._moments = torch.zeros_like(self._flat), torch.zeros_like(self._flat)
        self._num_steps = torch.zeros(())
        firsts, seconds = (moment.split([weight.numel() for weight in weights]) for moment in self._moments)
        for weight, first, second in zip(weights, firsts, seconds, strict=True):
            self.state[weight].update(
                step=self._num_steps, exp_avg=first.view_as(weight), exp_avg_sq=second.view_as(weight)
            )

    def step(self, scale: float) -> None:
        """Clip the gradient, multiply it by ``scale``, and update the parameters."""
        if not self.state:
            self._create_state()
        (group,) = self.param_groups
        num_steps = int(self._num_steps.add_(1))
        pointers = [tensor.data_ptr() for tensor in (self._flat, self._flat.grad, *self._moments)]
        self._library.adamw(*pointers, num_steps, group["lr"], group["weight_decay"], scale, *group["betas"])


class SmallLlama:
    """Turns the parameters of a Llama or Mixtral and their gradients into views of ``flat`` and ``flat.grad``."""

    def __init__(self, model: nn.Module) -> None:
        config = model.config
        self._library = _compile(
            LAYERS=config.num_hidden_layers,
            HIDDEN=config.hidden_size,
            MLP=config.intermediate_size,
            EXPERTS=getattr(config, "num_local_experts", 1),
            VOCAB=config.vocab_size,
            TIED=int(config.tie_word_embeddings),
        )
        self._vocab_size = config.vocab_size
        weights = list(model.parameters())
        self.flat = nn.utils.parameters_to_vector(weights).detach()
        self.flat.grad = torch.zeros_like(self.flat)
        sizes = [weight.numel() for weight in weights]
        for weight, value, gradient in zip(weights, self.flat.split(sizes), self.flat.grad.split(sizes), strict=True):
            weight.data = value.view_as(weight)
            weight.grad = gradient.view_as(weight)
        self.optimizer = FusedAdamW(self._library, self.flat, weights)

    def loss(self, inputs: Tensor, targets: Tensor, *, backward: bool = False) -> float:
        """Return the mean loss of int64 tokens of shape (sequences, 32). ``backward`` also overwrites the gradients."""
        assert inputs.shape == targets.shape == (len(inputs), 32)
        inputs, targets = inputs.contiguous(), targets.contiguous()
        gradient = self.flat.grad.data_ptr() if backward else None
        return self._library.batch_loss(
            gradient, self.flat.data_ptr(), inputs.data_ptr(), targets.data_ptr(), len(inputs)
        )

    def logits(self, inputs: Tensor) -> Tensor:
        """Return logits of shape (sequences, vocabulary, 32)."""
        return self._forward(inputs.contiguous(), _activations(self._library, 1) * len(inputs))

    def backward(self, inputs: Tensor, loss_of_logits: Callable[[Tensor], Tensor]) -> None:
        """Overwrite the gradients with those of any function of :meth:`logits`."""
        inputs = inputs.contiguous()
        saved = _activations(self._library, len(inputs))
        logits = self._forward(inputs, saved).requires_grad_()
        loss_of_logits(logits).backward()
        self.flat.grad.zero_()
        for gradient, activations, tokens in zip(logits.grad.contiguous(), saved, inputs, strict=True):
            self._library.backward(*map(Tensor.data_ptr, (self.flat.grad, gradient, activations, self.flat, tokens)))

    def _forward(self, inputs: Tensor, saved: list[Tensor]) -> Tensor:
        assert inputs.shape == (len(saved), 32)
        logits = torch.empty(len(inputs), self._vocab_size, 32)
        for out, activations, tokens in zip(logits, saved, inputs, strict=True):
            self._library.forward(*map(Tensor.data_ptr, (out, activations, self.flat, tokens)))
        return logits
