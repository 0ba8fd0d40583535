"""Messages about auxiliary state. See :mod:`hf_diloco.core.auxiliary`."""

from typing import Literal

from hf_diloco.protocol.messages.base import Message


class SupplyAuxiliary(Message):
    """Transfers one tensor to a new run, or from the run to a learner. The payload contains the tensor's bytes."""

    name: str
    dtype: str  # This is a name such as "float32".
    shape: tuple[int, ...]
    is_running: bool = False  # The tensor changes during training, as a batch norm statistic does.
    is_bf16: bool = False  # The payload is bf16, which holds these fp32 values exactly.
    is_omitted: bool = False  # The payload leaves out the values that the syncer has.


class NeedAuxiliary(Message):
    """Requests the run's auxiliary state, for a learner that joins or is reset.

    The syncer replies with one ``SupplyAuxiliary`` for each tensor that the learner must replace, and ``Supplied``.
    """

    digests: tuple[tuple[str, str], ...] = ()  # Each tensor has a name and a hash, which is empty if it is unknown.
    buffers: tuple[str, ...] = ()  # Training may have changed these, even if the syncer has not seen that.
    with_nan: tuple[str, ...] = ()  # These held NaN in the checkpoint from which the process has started.
    reset_number: int = 0  # This counts the resets of the process, including this one. It is 0 on joining.
    checkpoint_key: str = ""  # The key in `Hello` is the run's instead, as soon as the first fragment has arrived.


class AuxiliaryChanged(Message):
    """Names changed tensors whose values may take long to follow, so that the syncer knows what its model lacks."""

    names: tuple[str, ...]


class AuxiliaryUpdate(Message):
    """Uploads tensors that training has changed. The payload is in safetensors format."""

    occasion: Literal["training", "leaving", "finished"] = "training"
    global_step: int = 0  # The values were read at this step.
    unmerged_step: int = 0  # They were read after this inner step, which may yet be rejected. With 0, it is merged.
    is_large: bool = False  # These tensors are sent rarely.
    is_oversized: bool = False  # They are too large to be sent during training, or to be averaged.


class AuxiliaryReceived(Message):
    """Acknowledges an ``AuxiliaryUpdate`` from after a learner's last step, or a saved amendment."""


class Amended(Message):
    """Ends the amendment that ``Goodbye.will_amend`` has announced. The payload is empty."""
