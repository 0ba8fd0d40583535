"""Counts training tokens by hooking into the model's forward pass."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from hf_diloco.core.device_copies import Download
from hf_diloco.core.module_hooks import uncopied

_IGNORED_LABEL = -100


class Count(NamedTuple):
    """A number of optimizer steps and the number of tokens that they processed."""

    steps: int = 0
    tokens: int = 0


@dataclass
class _Step:
    tokens: int = 0  # counted on the host
    downloads: list[Download] = field(default_factory=list)  # counted on an accelerator


class TokenCounter:
    """Counts the tokens in every forward pass that has gradients enabled, even if the model is in evaluation mode.

    The count is the sum of the 2D ``attention_mask``. Without a mask, it falls back to the number of positions in
    ``input_ids`` or ``inputs_embeds``, then to the masks of a batch in parts (``prompt_mask`` for ``prompt_ids``, and
    so on), and then to the batch size. For encoder-decoder models, the tokens in ``labels`` or ``decoder_input_ids``
    are added.

    On an accelerator, counts are copied to the host asynchronously and returned by a later call. A step is always
    reported together with its tokens, because the syncer ignores updates with zero steps or zero tokens.

    Under ``torch.compile``, the hook only keeps a reference to the batch, which is counted in the backward pass.
    That neither breaks the graph nor adds to it, whether the script compiles the model or a function that calls it.
    Counting cannot wait for the end of the step, because the next pass overwrites the outputs of a CUDA graph.

    Args:
        model: The module whose ``forward`` method receives the batch. :meth:`attach` registers a hook on it.
    """

    def __init__(self, model: nn.Module) -> None:
        self.on_inputs: Callable[[Mapping[str, Any]], None] | None = None  # receives each counted batch
        self._model = model
        self._is_encoder_decoder = bool(getattr(getattr(model, "config", None), "is_encoder_decoder", False))
        self._main_input = getattr(model, "main_input_name", None) or "input_ids"
        self._handles: list[RemovableHandle] = []
        self._step = _Step()
        self._is_paused = False
        self._has_seen_batch = False  # since count_unless_seen()
        self._ended: list[_Step] = []  # not returned yet
        # The latest batch of a compiled pass, paired with the earlier ones. Dynamo would recompile as a list grows.
        self._uncounted: tuple[dict[str, Tensor], Any] | None = None

    def attach(self) -> None:
        """Register the hooks that count tokens. Does nothing if they are already registered."""
        if self._handles:
            return
        self._handles = [uncopied(self._model.register_forward_pre_hook(self._before_forward, with_kwargs=True))]
        trainable = (parameter for parameter in self._model.parameters() if parameter.requires_grad)
        if (first := next(trainable, None)) is not None:
            handle = first.register_post_accumulate_grad_hook(self._after_backward)  # type: ignore[no-untyped-call]
            self._handles.append(handle)

    def detach(self) -> None:
        """Remove the hooks that count tokens."""
        while self._handles:
            self._handles.pop().remove()

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Ignore the batches inside the block, which are not trained on."""
        self._is_paused = True
        try:
            yield
        finally:
            self._count_compiled()
            self._is_paused = False

    def count_unless_seen(self, batch: Any) -> None:
        """Count a dataloader's batch if the hook has seen none since the last call, as after ``model.forward()``."""
        self._count_compiled()
        if not self._has_seen_batch:
            parts = batch if isinstance(batch, list | tuple) else [batch]
            inputs = next((part for part in parts if isinstance(part, Tensor | Mapping)), {})
            self._count({self._main_input: inputs} if isinstance(inputs, Tensor) else inputs)
        self._has_seen_batch = False

    def end_step(self, *, wait: bool = False) -> Count:
        """Mark the end of an optimizer step and return the available counts, or all of them if ``wait`` is set."""
        self._count_compiled()
        self._ended.append(self._step)
        self._step = _Step()
        if wait or not self._ended[-1].downloads:
            return self.flush()
        # Always hold back the newest step, so that rank 0 has a step to flush whenever another rank has tokens.
        num_arrived = 0
        while num_arrived < len(self._ended) - 1 and all(one.is_ready() for one in self._ended[num_arrived].downloads):
            num_arrived += 1
        return self._pop(num_arrived)

    def skip_step(self) -> bool:
        """Discard the token count of a skipped optimizer step, and return whether the step had any tokens."""
        self._count_compiled()
        step, self._step = self._step, _Step()
        return bool(step.tokens or step.downloads)

    def flush(self) -> Count:
        """Wait for all pending token counts and return their total."""
        return self._pop(len(self._ended))

    def _pop(self, num_steps: int) -> Count:
        steps = self._ended[:num_steps]
        del self._ended[:num_steps]
        return Count(num_steps, sum(step.tokens + sum(int(one.result()) for one in step.downloads) for step in steps))

    def _before_forward(self, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if not torch.is_grad_enabled():  # module.training cannot tell: a model may be trained in evaluation mode
            return
        inputs: Mapping[str, Any] = kwargs
        if args and isinstance(args[0], Tensor) and self._main_input not in kwargs:
            inputs = {self._main_input: args[0], **kwargs}
        elif not any(isinstance(value, Tensor) for value in kwargs.values()):  # the batch is a single argument
            inputs = next((value for value in (*args, *kwargs.values()) if isinstance(value, Mapping)), kwargs)
        elif args and isinstance(args[0], Mapping):
            inputs = {**args[0], **kwargs}
        if torch.compiler.is_compiling():
            tensors = {name: value for name, value in inputs.items() if isinstance(value, Tensor)}
            self._uncounted = (tensors, self._uncounted)
        else:
            self._count(inputs)

    def _after_backward(self, _: Tensor) -> None:
        if not torch.compiler.is_compiling():
            self._count_compiled()

    def _count_compiled(self) -> None:
        batches = []
        while self._uncounted is not None:
            inputs, self._uncounted = self._uncounted
            batches.append(inputs)
        for inputs in reversed(batches):
            self._count(inputs)

    def _count(self, inputs: Mapping[str, Any]) -> None:
        if self._is_paused:
            return
        self._has_seen_batch |= self._num_samples(inputs) > 0
        if self.on_inputs is not None:
            self.on_inputs(inputs)
        mask, ids, embeddings = (inputs.get(name) for name in ("attention_mask", "input_ids", "inputs_embeds"))
        if isinstance(mask, Tensor) and mask.dim() == 2:
            self._add(mask.sum(dtype=torch.int64))
        elif isinstance(ids, Tensor) and _holds_token_ids(ids):
            self._step.tokens += ids.numel()
        elif isinstance(embeddings, Tensor):
            self._step.tokens += embeddings[..., 0].numel()
        elif masks := _masks_of_parts(inputs):
            for part in masks:
                self._add(part.sum(dtype=torch.int64))
        else:
            self._step.tokens += self._num_samples(inputs)
        if self._is_encoder_decoder:
            labels = inputs.get("labels")
            decoder_ids = inputs.get("decoder_input_ids")
            if isinstance(labels, Tensor):
                self._add(labels.ne(_IGNORED_LABEL).sum())
            elif isinstance(decoder_ids, Tensor):
                self._step.tokens += decoder_ids.numel()

    def _num_samples(self, inputs: Mapping[str, Any]) -> int:
        values = (inputs.get(self._main_input), *inputs.values())
        return next((len(value) for value in values if isinstance(value, Tensor) and value.dim()), 0)

    def _add(self, tokens: Tensor) -> None:
        if tokens.device.type == "cpu":
            self._step.tokens += int(tokens)
        else:
            self._step.downloads.append(Download(tokens))


def _holds_token_ids(values: Tensor) -> bool:
    """Return whether an input is text. One that is passed by position may also hold images, audio or features."""
    return not (values.is_floating_point() or values.is_complex()) and values.dim() <= 3


def _masks_of_parts(inputs: Mapping[str, Any]) -> list[Tensor]:
    """Return the masks of a batch whose sequences come in named parts, as in TRL's ``DistillationTrainer``."""
    masks = []
    for name in inputs:
        if isinstance(name, str) and name.endswith("_ids") and name != "decoder_input_ids":
            masks.append(inputs.get(name.replace("input_ids", "attention_mask").replace("_ids", "_mask")))
    return [mask for mask in masks if isinstance(mask, Tensor) and mask.dim() == 2]
