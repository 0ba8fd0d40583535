"""Receives the initial model from the first learner, and updates its buffers and frozen parameters as they change."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import NamedTuple

import torch
from torch import Tensor

from hf_diloco._deprecated import renamed
from hf_diloco.algorithm.codec import decode
from hf_diloco.algorithm.state_average import StateAverage
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.packing import is_finite, pack_tensors, unpack_tensors
from hf_diloco.core.state_limits import MAX_RETURNED_BYTES, smallest_within
from hf_diloco.errors import DiLoCoError, MessageError
from hf_diloco.protocol import messages as ms
from hf_diloco.storage.checkpoint import check_plain_name
from hf_diloco.storage.global_model.state import GlobalState

_NAMED = 3  # buffers listed in a warning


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


@renamed(settle="average_buffers", settled="has_new_buffers")
class InitialModel:
    """Collects the model's fragments, constants (frozen parameters and buffers) and files from a learner."""

    def __init__(self) -> None:
        self.complete = False
        self.base: dict[str, MappedTensor] = {}  # by name, the tensors that the upload may omit
        self.constants: dict[str, Tensor] = {}
        self.files: dict[str, bytes] = {}
        self.changed: dict[str, Tensor] = {}  # the constants that training has changed
        self.changed_at: dict[str, int] = {}  # the step of each such value, or 0 if no learner has sent one yet
        self.running: set[str] = set()  # running statistics that still have their initial values
        self._average = StateAverage()
        self._oversized_sources: dict[str, tuple[bool, int]] = {}  # whether the sender had finished, and its tokens
        self.final_buffers: Tensor | None = None  # the averaged buffers in safetensors format, for the learners
        self._fragments: set[int] = set()

    @property
    def has_new_buffers(self) -> bool:
        """Whether training has changed any of the constants."""
        return bool(self.changed)

    def restore(self, constants: dict[str, Tensor], files: dict[str, bytes], running: Iterable[str]) -> None:
        self.constants = constants
        self.files = files
        self.running = set(running)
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
        elif isinstance(message, ms.SupplyConstant):
            self.constants[message.name] = self._constant(message, payload)
            if message.is_running:
                self.running.add(message.name)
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

    def take_statistic(
        self,
        learner_id: int,
        message: ms.Statistic,
        payload: Tensor | None,
        tokens: Mapping[int, int],
        outer_step: int = 0,
    ) -> dict[str, Tensor]:
        """Store a learner's changed tensors, and return the averages that they have renewed, if any.

        A copy of an oversized tensor for each learner may not fit in memory. So it is not averaged, but taken from the
        learner with the most ``tokens``.

        Raises:
            MessageError: A tensor is unknown or invalid. Nothing is stored then.
        """
        if payload is None:
            raise MessageError("Statistic needs a payload")
        values = {name: self._checked(name, value) for name, value in unpack_tensors(payload).items()}
        has_finished = message.occasion == "finished"
        source = has_finished, tokens.get(learner_id, 0)
        for name in self.constants.keys() & message.oversized:
            self.changed_at.setdefault(name, 0)
            value = values.pop(name, None)
            if value is not None and source >= self._oversized_sources.get(name, source):
                self._oversized_sources[name] = source
                self.update({name: value}, outer_step)
        is_due = self._average.add(learner_id, values, has_finished=has_finished)
        if not is_due and message.occasion != "leaving":
            return {}
        averages = self._average.average(values, tokens)
        self.update(averages, outer_step)
        return averages

    def _checked(self, name: str, value: Tensor) -> Tensor:
        ours = self.constants.get(name)
        if ours is not None and ours.is_floating_point() and value.is_floating_point():
            value = value.to(ours.dtype)  # FSDP2 and DeepSpeed may hold buffers in another dtype
        if ours is None or (ours.dtype, ours.shape) != (value.dtype, value.shape):
            raise MessageError(f"{name[:80]!r} is not a buffer of this model, or has another dtype or shape")
        if not is_finite(value):
            raise MessageError(f"the buffer {name!r} holds NaN or infinite values")
        return value

    def update(self, values: Mapping[str, Tensor], outer_step: int) -> None:
        """Replace some constants with their values at a step."""
        # A checkpoint may be reading the old dicts.
        self.constants = {**self.constants, **values}
        self.changed = {**self.changed, **values}
        self.changed_at.update(dict.fromkeys(values, outer_step))
        self.running -= values.keys()

    def on_leave(self, learner_id: int) -> None:
        """Use the values of a learner that leaves early in the final model only if no other learner finishes."""
        self._average.on_leave(learner_id)

    def average_buffers(self, tokens: Mapping[int, int], outer_step: int = 0) -> str | None:
        """Compute the final values of the changed tensors.

        Returns a warning message if training took place but no learner sent its running statistics.
        """
        averaged = self._average.names - self._oversized_sources.keys()
        self.update(self._average.average(averaged, tokens, is_final=True), outer_step)
        sizes = {name: value.nbytes for name, value in self.changed.items()}
        if returned := smallest_within(sizes, MAX_RETURNED_BYTES):
            self.final_buffers = pack_tensors({name: self.changed[name] for name in returned})
        if not self.running or not any(tokens.values()):
            return None
        names = sorted(self.running)
        named = ", ".join(names[:_NAMED]) + (f" and {len(names) - _NAMED} more" if len(names) > _NAMED else "")
        return (
            f"No learner sent its running statistics ({named}), so the saved model has their initial values and is "
            "inaccurate in eval mode if training has changed them. Run forward passes in train mode to recompute them."
        )

    def _take_file(self, name: str, payload: Tensor) -> None:
        try:
            check_plain_name(name)
        except DiLoCoError as error:
            raise MessageError(f"a file must have a plain name, not {name[:80]!r}") from error
        self.files = {**self.files, name: payload.numpy().tobytes()}  # a checkpoint may be reading the old dict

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

    def _constant(self, message: ms.SupplyConstant, payload: Tensor) -> Tensor:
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


def _dtype(message: ms.SupplyConstant) -> torch.dtype:
    dtype = getattr(torch, message.dtype, None)
    if not isinstance(dtype, torch.dtype) or any(size < 0 for size in message.shape):
        raise MessageError(f"constant {message.name!r} has unknown dtype {message.dtype!r} or shape {message.shape}")
    return dtype


def _tensor(message: ms.SupplyConstant, payload: Tensor) -> Tensor:
    dtype = _dtype(message)
    count = torch.Size(message.shape).numel()
    if message.is_bf16:
        return decode(payload, "bf16", message.shape).to(dtype)
    if payload.numel() != count * dtype.itemsize:
        raise MessageError(f"constant {message.name!r} has {payload.numel()} bytes, not {count * dtype.itemsize}")
    return payload.clone().view(dtype).view(message.shape) if count else torch.empty(message.shape, dtype=dtype)
