"""Checks the changed tensors on rank 0, and passes those that the run can store to the exchange."""

import logging
import math
from collections.abc import Callable, Iterable, Mapping

import torch
from torch import Tensor

from hf_diloco.core.auxiliary import MAX_FOLLOWED_BYTES, OPTIMIZER_SUMMARY, large_names, oversized_names
from hf_diloco.core.packing import is_finite
from hf_diloco.learner.exchange import Exchange
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.learner.model.stored import Stored
from hf_diloco.protocol import messages as ms

logger = logging.getLogger(__name__)


class AuxiliarySender:
    """Chooses and checks the tensors to send, and warns once about each that the run cannot follow.

    Attributes:
        changed: The names of the tensors that are known to change, and that the saved model needs.
        large: The large ones among them.
    """

    def __init__(self, learner_id: int, exchange: Exchange, parameters: ModelParameters, *, has_summary: bool) -> None:
        self.changed: set[str] = set()
        self.large: set[str] = set()
        self._learner_id = learner_id
        self._exchange = exchange
        tensors = parameters.auxiliary_tensors()
        self._shapes = {name: stored.shape for name, stored in tensors.items()}
        self._dtypes = {name: stored.tensor.dtype for name, stored in tensors.items()}
        self._saved = parameters.saved_names()
        self._trainable = parameters.trainable  # A frozen parameter may join these after it was read.
        self._warned: set[tuple[str, str]] = set()
        self._announced = (0, 0)  # The number of the connection, and how many large tensors it was told of.

        # A reset can come before a change is detected, so it also covers the tensors that cost little to fetch.
        small = self._saved - large_names({name: _num_bytes(tensors[name]) for name in self._saved})
        self._always_reset = small | parameters.running() | ({OPTIMIZER_SUMMARY} if has_summary else set())
        exchange.set_names_to_reset(self._always_reset)

    def choose(self, tensors: Mapping[str, Stored], changed: set[str], num_summary_bytes: int) -> set[str]:
        """Return the names of the tensors that should be read next."""
        sizes = self._classify(tensors, changed)
        self._warn(
            oversized_names(sizes),
            f"exceed the {MAX_FOLLOWED_BYTES >> 20} MiB of auxiliary state that is sent during training. "
            "The run gets them only when a learner finishes or leaves, so restart learners from their checkpoints",
        )
        link = self._exchange.state.link
        if self.large and link.is_up and self._announced != (link.num_connections, len(self.large)):
            self._announced = link.num_connections, len(self.large)
            self._exchange.send(ms.AuxiliaryChanged(names=tuple(sorted(self.large))))
        return self._exchange.choose_auxiliary(sizes | {OPTIMIZER_SUMMARY: num_summary_bytes})

    def hold(self, read: Callable[[], dict[str, Tensor]]) -> None:
        """Have a snapshot sent once the current step is merged."""
        self._exchange.hold_auxiliary(lambda: self.usable(read()))

    def hold_last(
        self, tensors: Mapping[str, Stored], changed: set[str], values: Mapping[str, Tensor], new_names: set[str]
    ) -> None:
        """Keep the ``values`` after the last step for :class:`~hf_diloco.protocol.learner.last_upload.LastUpload`.

        That upload also names the tensors which training has created, so that the syncer knows that it lacks them.
        """
        self._classify(tensors, changed)
        self.changed |= new_names
        self._exchange.hold_auxiliary(self.usable(values).copy, is_last=True)

    def _classify(self, tensors: Mapping[str, Stored], changed: set[str]) -> dict[str, int]:
        """Return the sizes in bytes of the changed tensors that the run stores."""
        misfits = {name for name, stored in tensors.items() if not self._fits(name, stored.shape, stored.tensor.dtype)}
        self._warn(
            misfits,
            "are new or have changed their shape or type, so the run's model lacks their values. Create them in their "
            "final form before training, or register a cache with persistent=False",
        )
        fitting = (changed & tensors.keys()) - misfits
        unsaved = fitting - self._saved
        # PEFT cannot put a layer that has an adapter into `modules_to_save`.
        adapted = {name for name in unsaved if ".base_layer." in name}
        self._warn(
            adapted,
            "of adapted layers change during training, but are neither shared nor saved with the adapter. If the "
            "script calls merge_adapter() and then unmerge_adapter(), this is only their rounding",
        )
        self._warn(
            unsaved - adapted,
            "of the base model change during training, but are neither shared nor saved with the adapter. To keep "
            "them, add their modules to modules_to_save in the PEFT config",
        )
        sizes = {name: _num_bytes(tensors[name]) for name in fitting & self._saved}
        # The syncer then waits in vain for the misfits, and reports its model as incomplete.
        self.changed = sizes.keys() | (misfits & self._saved)
        self.large = large_names(sizes)
        self._exchange.set_names_to_reset(self._always_reset | self.changed)
        return sizes

    def _fits(self, name: str, shape: tuple[int, ...], dtype: torch.dtype) -> bool:
        """Return whether the syncer can store such a value in place of the initial one."""
        if name == OPTIMIZER_SUMMARY:
            return True
        if shape != self._shapes.get(name) or name in self._trainable:
            return False
        return dtype == self._dtypes[name] or (dtype.is_floating_point and self._dtypes[name].is_floating_point)

    def usable(self, values: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return the values that the syncer can store."""
        fitting = {name: value for name, value in values.items() if self._fits(name, value.shape, value.dtype)}
        finite = {name: value for name, value in fitting.items() if is_finite(value)}
        self._warn(fitting.keys() - finite.keys(), "hold NaN or infinite values, which are left out of the run's model")
        return finite

    def _warn(self, names: Iterable[str], problem: str) -> None:
        if new := sorted(name for name in names if (name, problem) not in self._warned):
            self._warned.update((name, problem) for name in new)
            text = "[learner %d] %d buffers or frozen parameters (the first: %r) %s."
            logger.warning(text, self._learner_id, len(new), new[0], problem)


def _num_bytes(stored: Stored) -> int:
    return math.prod(stored.shape) * int(stored.tensor.element_size())
