"""Count the tokens that a model is trained on, from its own forward calls."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

_IGNORED_LABEL = -100


class TokenCounter:
    """Counts what goes through a model's forwards with gradients enabled, whether in training or evaluation mode.

    Tokens of a call: the sum of a two-dimensional ``attention_mask``; else the size of ``input_ids``; else that of
    ``inputs_embeds`` without its last dimension; else the number of samples (vision). Encoder-decoder models: plus the
    labels that are not ignored (or ``decoder_input_ids``).

    Args:
        model: The module whose ``forward`` is called with a batch; :meth:`attach` puts a hook on it.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._is_encoder_decoder = bool(getattr(getattr(model, "config", None), "is_encoder_decoder", False))
        self._main_input = getattr(model, "main_input_name", None) or "input_ids"
        self._handle: RemovableHandle | None = None
        self._known = 0
        self._coming: list[Callable[[], int]] = []  # counts on their way from an accelerator: of this step
        self._awaited: list[Callable[[], int]] = []  # ... of the step before

    def attach(self) -> None:
        """Start to count. Idempotent."""
        if self._handle is None:
            # Dynamo must not trace the hook: it would compile the counter into the graph, or break the graph at it.
            hook = torch.compiler.disable(self._before_forward)  # type: ignore[no-untyped-call]
            self._handle = self._model.register_forward_pre_hook(hook, with_kwargs=True)

    def detach(self) -> None:
        """Stop to count and take the hook away. Idempotent."""
        if self._handle is not None:
            self._handle.remove()
            self._handle = None

    def take(self, *, wait: bool = False) -> int:
        """Tokens since the last call, each once; call it once a step boundary.

        What an accelerator has to sum up is returned one call later, so that the host does not wait for the step that
        it has just queued.

        Args:
            wait: Wait for everything counted so far, as before the end of training.
        """
        tokens = self._known
        self._known = 0
        arrived = self._awaited
        self._awaited = self._coming
        self._coming = []
        if wait:
            arrived = arrived + self._awaited
            self._awaited = []
        return tokens + sum(count() for count in arrived)

    def _before_forward(self, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if not torch.is_grad_enabled():  # evaluation; the mode does not tell: a base model may be tuned in eval mode
            return
        inputs: Mapping[str, Any] = kwargs
        if args and isinstance(args[0], Tensor) and self._main_input not in kwargs:
            inputs = {self._main_input: args[0], **kwargs}
        elif not any(isinstance(value, Tensor) for value in kwargs.values()):  # the batch is a single argument
            inputs = next((value for value in (*args, *kwargs.values()) if isinstance(value, Mapping)), kwargs)
        elif args and isinstance(args[0], Mapping):
            inputs = {**args[0], **kwargs}
        mask, ids, embeddings = (inputs.get(name) for name in ("attention_mask", "input_ids", "inputs_embeds"))
        if isinstance(mask, Tensor) and mask.dim() == 2:
            self._add(mask.sum(dtype=torch.int64))
        elif isinstance(ids, Tensor):
            self._known += ids.numel()
        elif isinstance(embeddings, Tensor):
            self._known += embeddings[..., 0].numel()
        else:
            self._known += self._num_samples(inputs)
        if self._is_encoder_decoder:
            labels = inputs.get("labels")
            decoder_ids = inputs.get("decoder_input_ids")
            if isinstance(labels, Tensor):
                self._add(labels.ne(_IGNORED_LABEL).sum())
            elif isinstance(decoder_ids, Tensor):
                self._known += decoder_ids.numel()

    def _num_samples(self, inputs: Mapping[str, Any]) -> int:
        values = (inputs.get(self._main_input), *inputs.values())
        return next((len(value) for value in values if isinstance(value, Tensor) and value.dim()), 0)

    def _add(self, tokens: Tensor) -> None:
        if tokens.device.type == "cpu":
            self._known += int(tokens)
        else:
            self._coming.append(_bring_home(tokens))


def _bring_home(tokens: Tensor) -> Callable[[], int]:
    """Begin to copy a number to the host. What is returned waits for it, and gives it."""
    if not tokens.is_cuda:
        return lambda: int(tokens)
    home = torch.empty((), dtype=torch.int64, pin_memory=True)
    home.copy_(tokens, non_blocking=True)
    copied = torch.cuda.Event()  # type: ignore[no-untyped-call]
    copied.record(torch.cuda.current_stream(tokens.device))

    def arrived() -> int:
        copied.synchronize()
        return int(home)

    return arrived
