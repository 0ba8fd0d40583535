"""Messages with which the first learner supplies the initial model."""

from typing import Literal, NamedTuple

from hf_diloco.protocol.messages.base import Message


class SendValues(Message):
    """Requests the initial parameters from the first learner."""

    wants_offer: bool = False  # The learner answers with `OfferBase` instead, and is then asked again.
    omitted: tuple[tuple[str, int], ...] = ()  # The syncer has found this many leading values of these tensors.


class BaseTensor(NamedTuple):
    """A tensor of a safetensors file whose values a tensor of a learner's model still has."""

    name: str
    path: str  # The learner's host has the file here. A path in the Hub's cache also names the model and revision.
    key: str  # The tensor has this name in the file.
    dtype: str  # It was converted to this type while loading, such as "bfloat16".
    num_values: int  # The model uses this many of its leading values.
    digest: str  # This covers all of its values.
    start: int = 0  # They begin at this index of the model's flattened tensor.


class OfferBase(Message):
    """Lists the tensors that the syncer may find elsewhere. Its empty payload keeps it behind the probes."""

    name: str  # The script has loaded this Hub id or directory.
    tensors: tuple[BaseTensor, ...]
    other_names: tuple[str, ...] = ()  # Further parts of the model come from these.
    num_changed_bytes: int = 0  # This much is in none of the files, not counting adapters.


class SupplyFragment(Message):
    """Uploads the initial parameters of one fragment. The payload is fp32, or bf16 if that is lossless."""

    fragment_index: int
    wire_format: Literal["fp32", "bf16"] = "fp32"
    omitted: tuple[str, ...] = ()  # The payload leaves out the values of these tensors that the syncer has.


class SupplyFile(Message):
    """Uploads a file to export with the weights, such as config.json. The payload is the file's content."""

    name: str


class Supplied(Message):
    """Marks the end of the initial model transfer. Sent with an empty payload so it cannot overtake earlier data."""

    global_step: int = 0  # The parameters come from a checkpoint of this step.
    is_untrained: bool = False  # The run trains from scratch. See learner/origin.py.
