"""Receives the initial model from the first learner."""

import math
from collections.abc import Iterable
from dataclasses import replace
from typing import NamedTuple

import torch
from torch import Tensor

from hf_diloco.algorithm.codec import decode
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.errors import DiLoCoError, MessageError
from hf_diloco.protocol import messages as ms
from hf_diloco.storage.checkpoint import check_plain_name
from hf_diloco.storage.global_model.auxiliary import AuxiliaryState
from hf_diloco.storage.global_model.origin import with_first_origin
from hf_diloco.storage.global_model.state import GlobalState


class MappedPart(NamedTuple):
    """A flattened pre-trained tensor in a file of the syncer's host."""

    stored: Tensor
    dtype: torch.dtype  # that the learner has loaded it in


class MappedTensor(NamedTuple):
    """The leading values of a tensor of the model, which are usually all of them."""

    parts: tuple[MappedPart, ...] = ()

    @property
    def num_values(self) -> int:
        return sum(part.stored.numel() for part in self.parts)

    def read_into(self, out: Tensor, start: int = 0) -> Tensor:
        """Copy the values from the index ``start`` into the vector ``out``, and return the view that is left."""
        for stored, dtype in self.parts:
            values = stored[start : start + len(out)]
            out[: len(values)] = values.to(dtype)
            out = out[len(values) :]
            start = max(start - len(stored), 0)
        return out


class InitialModel:
    """Collects the model's fragments, auxiliary state and files from a learner."""

    def __init__(self) -> None:
        self.complete = False
        self.base: dict[str, MappedTensor] = {}  # by name, the tensors that the upload may omit
        self.auxiliary = AuxiliaryState()
        self.files: dict[str, bytes] = {}
        self._fragments: set[int] = set()

    def restore(self, tensors: dict[str, Tensor], files: dict[str, bytes], running: Iterable[str]) -> None:
        self.auxiliary.tensors = tensors
        self.auxiliary.running = set(running)
        self.files = files
        self.complete = True

    def take(self, message: ms.Message, payload: Tensor | None, state: GlobalState) -> bool:
        """Store one message of the initial model upload, and return whether it completes the upload.

        Raises ``MessageError`` if the payload is missing, has the wrong size or is not finite, or if the upload ends
        before all fragments were sent.
        """
        if self.complete:
            if isinstance(message, ms.SupplyFile) and payload is not None:  # training has changed the configuration
                self._take_file(message.name, payload)
            return False
        if payload is None:
            raise MessageError(f"{type(message).__name__} needs a payload")
        if isinstance(message, ms.SupplyFragment):
            self._take_fragment(message, payload, state)
        elif isinstance(message, ms.SupplyAuxiliary):
            self.auxiliary.tensors[message.name] = self._auxiliary_tensor(message, payload)
            if message.is_running:
                self.auxiliary.running.add(message.name)
        elif isinstance(message, ms.SupplyFile):
            self._take_file(message.name, payload)
        elif isinstance(message, ms.Supplied):
            missing = set(range(state.layout.num_fragments)) - self._fragments
            if missing:
                raise MessageError(f"the initial value of fragment {min(missing)} was not sent")
            state.begin_at(message.global_step)
            self.base = {}
            self.complete = True
        return self.complete

    def _take_file(self, name: str, payload: Tensor) -> None:
        try:
            check_plain_name(name)
        except DiLoCoError as error:
            raise MessageError(f"a file must have a plain name, not {name[:80]!r}") from error
        content = payload.numpy().tobytes()
        if self.complete and name in self.files:
            content = with_first_origin(content, self.files[name])
        self.files = {**self.files, name: content}  # a checkpoint may be reading the old dict

    def _take_fragment(self, message: ms.SupplyFragment, payload: Tensor, state: GlobalState) -> None:
        index = message.fragment_index
        if not 0 <= index < state.layout.num_fragments:
            raise MessageError(f"there is no fragment {index}")
        value = self._assemble(message, payload, state.layout)
        if not bool(torch.isfinite(value).all()):
            raise MessageError(f"the initial value of fragment {index} holds NaN or infinite values")
        state.set_initial(index, value)
        self._fragments.add(index)

    def _assemble(self, message: ms.SupplyFragment, payload: Tensor, layout: FragmentLayout) -> Tensor:
        """Return the values of a fragment, from the payload and the base model."""
        fragment = layout.fragments[message.fragment_index]
        if not message.omitted:
            return decode(payload, message.wire_format, (fragment.num_parameters,))
        values = torch.empty(fragment.num_parameters, dtype=torch.float32)
        gaps = []
        for piece in fragment.slices:
            gap = values[piece.offset : piece.offset + piece.num_parameters]
            if piece.name in message.omitted:
                gap = self._mapped(piece.name, layout.shapes[piece.name]).read_into(gap, piece.first_value)
            gaps.append(gap)
        sizes = [len(gap) for gap in gaps]
        if any(sizes):
            uploaded = decode(payload, message.wire_format, (sum(sizes),))
            for gap, part in zip(gaps, torch.split(uploaded, sizes), strict=True):
                gap.copy_(part)
        return values

    def _auxiliary_tensor(self, message: ms.SupplyAuxiliary, payload: Tensor) -> Tensor:
        if not message.is_omitted:
            return _tensor(message, payload)
        mapped = self._mapped(message.name, message.shape)
        rest = _tensor(replace(message, shape=(math.prod(message.shape) - mapped.num_values,)), payload)
        values = torch.empty(message.shape, dtype=_dtype(message))
        mapped.read_into(values.view(-1)).copy_(rest)
        return values

    def _mapped(self, name: str, shape: tuple[int, ...]) -> MappedTensor:
        if name not in self.base or self.base[name].num_values > math.prod(shape):
            raise MessageError(f"the upload omits {name[:80]!r}, which the syncer does not have")
        return self.base[name]


def _dtype(message: ms.SupplyAuxiliary) -> torch.dtype:
    dtype = getattr(torch, message.dtype, None)
    if not isinstance(dtype, torch.dtype) or any(size < 0 for size in message.shape):
        raise MessageError(f"tensor {message.name!r} has unknown dtype {message.dtype!r} or shape {message.shape}")
    return dtype


def _tensor(message: ms.SupplyAuxiliary, payload: Tensor) -> Tensor:
    dtype = _dtype(message)
    count = torch.Size(message.shape).numel()
    if message.is_bf16:
        return decode(payload, "bf16", message.shape).to(dtype)
    if payload.numel() != count * dtype.itemsize:
        raise MessageError(f"tensor {message.name!r} has {payload.numel()} bytes, not {count * dtype.itemsize}")
    return payload.clone().view(dtype).view(message.shape) if count else torch.empty(message.shape, dtype=dtype)
