"""Holds the auxiliary state of a run, and combines the values that it has accepted from the learners."""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from hf_diloco.algorithm.auxiliary_average import AuxiliaryAverage
from hf_diloco.core.auxiliary import MAX_RETURNED_BYTES, OPTIMIZER_SUMMARY, smallest_within
from hf_diloco.core.packing import is_finite, pack_tensors, unpack_tensors
from hf_diloco.errors import MessageError
from hf_diloco.protocol.syncer.auxiliary.acceptance import Upload
from hf_diloco.storage.migrations.adapter_statistics import without_unstored_statistics

_MAX_SUMMARIES = 32  # A run whose machines each bring a new dataset keeps only the newest ones.


class _Source(NamedTuple):
    """The sender of an oversized tensor. The greater of two is preferred."""

    has_finished: bool
    num_tokens: int


def of_model(values: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the tensors that belong in an exported model."""
    return {name: value for name, value in values.items() if not name.startswith(OPTIMIZER_SUMMARY)}


def _summary_name(dataset: str) -> str:
    return f"{OPTIMIZER_SUMMARY}/{dataset}" if dataset else OPTIMIZER_SUMMARY


class AuxiliaryState:
    """The buffers and frozen parameters of the global model, and a summary of the inner optimizer for each dataset.

    Attributes:
        tensors: The current buffers and frozen parameters.
        changed: Those that training has changed, and the summaries.
        changed_at: The step of each changed value, or 0 if a learner has only announced the change.
        running: The running statistics that still have their initial values.
        outdated: The tensors for which a learner had much newer values that never arrived.
        final_buffers: The changed tensors of the saved model in safetensors format, for the learners.
    """

    def __init__(self) -> None:
        self.tensors: dict[str, Tensor] = {}
        self.changed: dict[str, Tensor] = {}
        self.changed_at: dict[str, int] = {}
        self.running: set[str] = set()
        self.outdated: set[str] = set()
        self.final_buffers: Tensor | None = None
        self._average = AuxiliaryAverage()
        self._oversized_sources: dict[str, _Source] = {}

    def unpack(self, payload: Tensor | None, trained: Mapping[str, Sequence[int]] | None = None) -> dict[str, Tensor]:
        """Return the tensors of an ``AuxiliaryUpdate``. Raise ``MessageError`` if one is unknown or invalid."""
        if payload is None:
            raise MessageError("AuxiliaryUpdate needs a payload")
        # Only an amendment of the final model may also hold the trained parameters, whose shapes are then given.
        known = self.tensors | {name: torch.empty(shape, device="meta") for name, shape in (trained or {}).items()}
        values = without_unstored_statistics(unpack_tensors(payload), known)
        return {name: self._checked(name, value, known.get(name)) for name, value in values.items()}

    def _checked(self, name: str, value: Tensor, ours: Tensor | None) -> Tensor:
        # Only a learner can tell whether a summary fits its optimizer.
        if name == OPTIMIZER_SUMMARY and value.dtype == torch.uint8 and value.dim() == 1:
            return value
        if ours is not None and ours.is_floating_point() and value.is_floating_point():
            value = value.to(ours.dtype)  # FSDP2 and DeepSpeed may hold buffers in another dtype
        if ours is None or (ours.dtype, ours.shape) != (value.dtype, value.shape):
            raise MessageError(f"{name[:80]!r} is not a buffer of this model, or has another dtype or shape")
        if not is_finite(value):
            raise MessageError(f"the buffer {name!r} holds NaN or infinite values")
        return value

    def add(self, upload: Upload, tokens: Mapping[int, int], step: int, sync_every: int) -> dict[str, Tensor]:
        """Store a learner's values from ``step``, and return the new values that the journal should keep.

        The model's tensors are averaged by the learners' ``tokens``. A summary describes one learner's batch, so the
        newest one of each dataset is kept instead.
        """
        occasion = upload.message.occasion
        if upload.message.is_oversized:
            self._add_oversized(upload, step, sync_every)
            return {}
        renewed = {}
        if values := of_model(upload.values):
            is_due = self._average.add(upload.learner_id, values, has_finished=occasion == "finished")
            if is_due or occasion != "training":
                renewed = self._average.average(values, tokens)
        summary_name = _summary_name(upload.dataset)
        is_newest = occasion != "training" or step > self.changed_at.get(summary_name, -1)
        if OPTIMIZER_SUMMARY in upload.values and is_newest:
            renewed[summary_name] = upload.values[OPTIMIZER_SUMMARY]
        self.update(renewed, step)
        return renewed

    def _add_oversized(self, upload: Upload, step: int, sync_every: int) -> None:
        """Take each tensor from one learner, because a copy for each may not fit in memory."""
        source = _Source(upload.message.occasion == "finished", upload.num_tokens)
        for name, value in upload.values.items():
            if self._is_older(name, step - sync_every) or source >= self._oversized_sources.get(name, source):
                self._oversized_sources[name] = source
                self.update({name: value}, step)

    def _is_older(self, name: str, step: int) -> bool:
        return name not in self.changed or self.changed_at[name] < step

    def update(self, values: Mapping[str, Tensor], outer_step: int) -> None:
        """Replace some tensors with their values at a step."""
        # A checkpoint may be reading the old dicts.
        self.tensors = self.tensors | of_model(values)
        self.changed = {**self.changed, **values}
        self.changed_at.update(dict.fromkeys(values, outer_step))
        self.running -= values.keys()
        self.outdated -= values.keys()
        for name in self._summary_names()[:-_MAX_SUMMARIES]:
            del self.changed[name], self.changed_at[name]

    def _summary_names(self) -> list[str]:
        """Return the names under which summaries are stored, oldest first."""
        names = [name for name in self.changed if name.startswith(OPTIMIZER_SUMMARY)]
        return sorted(names, key=lambda name: self.changed_at[name])

    def changed_for(self, dataset: str) -> dict[str, Tensor]:
        """Return the model's changed tensors and a dataset's summary, or else the newest, which its reader checks."""
        values = of_model(self.changed)
        if names := self._summary_names():
            own = _summary_name(dataset)
            values[OPTIMIZER_SUMMARY] = self.changed[own if own in names else names[-1]]
        return values

    def announce(self, names: Iterable[str]) -> None:
        """Record that training changes these tensors."""
        for name in names:
            self.changed_at.setdefault(name, 0)

    def mark_outdated(self, names: Iterable[str], recent_step: int) -> None:
        """Record that a learner's values have not arrived. They are missed unless the run has some as recent."""
        self.outdated.update(name for name in names if self._is_older(name, recent_step))

    def on_leave(self, learner_id: int) -> None:
        """Use the values of a learner that leaves early in the final model only if no other learner finishes."""
        self._average.on_leave(learner_id)

    def finish(self, tokens: Mapping[int, int]) -> None:
        """Compute the values of the model that is saved."""
        averaged = self._average.names - self._oversized_sources.keys()
        averages = self._average.average(averaged, tokens, is_final=True)
        self.tensors = self.tensors | averages
        self.changed = self.changed | averages
        if any(tokens.values()):
            self.outdated |= self.running
        sizes = {name: value.nbytes for name, value in of_model(self.changed).items()}
        if returned := smallest_within(sizes, MAX_RETURNED_BYTES):
            self.final_buffers = pack_tensors({name: self.changed[name] for name in returned})

    def outdated_steps(self) -> dict[str, int]:
        """Return the step of each tensor that is out of date, which is 0 for its initial value."""
        return {name: self.changed_at.get(name, 0) for name in sorted(self.outdated)}
