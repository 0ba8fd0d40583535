"""Hashes the examples that reach a model, without waiting for its device."""

from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
import xxhash
from torch import Tensor, nn

from hf_diloco.core.device_copies import Download
from hf_diloco.data.overlap.sample import DIGEST_BITS

_IGNORED_LABEL = -100
_MAX_FEATURES = 1021  # values hashed per image or sound; a prime, so that they rarely line up in a column


class _Batch(NamedTuple):
    """The part of a batch that identifies its examples. All tensors have the shape (examples, values)."""

    values: Download
    mask: Download | None = None
    positions: Download | None = None


class ExampleDigests:
    """Computes a digest of each training example that does not depend on the rest of its batch.

    An example of text is identified by its tokens without padding. Sequences that were packed into one row are
    separated where ``position_ids`` restarts. Any other example is identified by a part of the model's main input.

    Args:
        model: The module whose ``forward`` method receives the batches.
    """

    def __init__(self, model: nn.Module) -> None:
        self._main_input = getattr(model, "main_input_name", None) or "input_ids"
        self._is_masked = any(type(module).__name__.endswith("ForMaskedLM") for module in model.modules())
        self._pending: deque[tuple[_Batch, int]] = deque()  # with the epoch
        self._num_new = 0  # pending batches that were added since the last take()
        self._previous: list[int] = []

    def add(self, inputs: Mapping[str, Any], epoch: int) -> None:
        """Start copying the inputs of a forward pass to the host. An example has another digest in each epoch."""
        candidates = (inputs.get(self._main_input), inputs.get("input_ids"), *inputs.values())
        values = next(filter(_is_batch, candidates), None)
        if values is None:
            return
        is_text = values.dim() == 2 and values.dtype in (torch.int32, torch.int64)
        self._pending.append((self._text(values, inputs) if is_text else _features(values), epoch))
        self._num_new += 1

    def take(self, *, wait: bool = False) -> list[int]:
        """Return the digests of the batches that have reached the host, or of all batches if ``wait`` is set."""
        # A device without streams copies on demand, so the batches of the step that it may still be running must wait.
        num_held_back = 0 if wait else self._num_new
        self._num_new = 0
        digests: list[int] = []
        while len(self._pending) > num_held_back:
            batch, epoch = self._pending[0]
            if not wait and not all(part.is_ready() for part in batch if part is not None):
                break
            self._pending.popleft()
            found = [xxhash.xxh3_64_intdigest(one.tobytes(), epoch) >> (64 - DIGEST_BITS) for one in _examples(batch)]
            if found != self._previous:  # some losses pass each batch through the model twice
                digests += found
            self._previous = found
        return digests

    def _text(self, tokens: Tensor, inputs: Mapping[str, Any]) -> _Batch:
        mask, positions, labels = (
            inputs[name] if _is_batch(inputs.get(name)) and inputs[name].shape == tokens.shape else None
            for name in ("attention_mask", "position_ids", "labels")
        )
        if self._is_masked and labels is not None and labels.device == tokens.device:  # undo the random masking
            tokens = torch.where(labels == _IGNORED_LABEL, tokens, labels)
        return _Batch(
            values=_download(tokens, torch.int32),
            mask=None if mask is None else _download(mask, torch.bool),
            positions=None if positions is None else _download(positions, torch.bool),
        )


def _is_batch(value: Any) -> bool:
    """Return whether a value is an ordinary dense tensor with at least one example."""
    is_dense = type(value) is Tensor and value.layout == torch.strided and not value.is_nested
    return is_dense and value.dim() > 0 and value.numel() > 0 and not value.is_complex()


def _features(values: Tensor) -> _Batch:
    rows = values.detach().reshape(len(values), -1)
    return _Batch(_download(rows[:, :: rows.shape[1] // _MAX_FEATURES + 1], torch.float32))


def _download(values: Tensor, dtype: torch.dtype) -> Download:
    return Download(values.to(dtype, copy=True))  # the script may reuse the tensor for its next batch


def _examples(batch: _Batch) -> Iterator[np.ndarray]:
    values = batch.values.result().numpy()
    mask = None if batch.mask is None else batch.mask.result().numpy()
    positions = None if batch.positions is None else batch.positions.result().numpy()
    for index, row in enumerate(values):
        kept = slice(None) if mask is None else mask[index]
        if positions is None:
            yield row[kept]
        else:
            sequences = np.split(row[kept], np.flatnonzero(positions[index][kept] == 0))
            yield from (sequence for sequence in sequences if len(sequence) > 1)  # padding has position 0 throughout
