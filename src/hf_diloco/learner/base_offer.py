"""Tells the syncer which initial values it can take from the files of a pre-trained model."""

import logging
from collections import Counter
from collections.abc import Iterable, Iterator

from torch import Tensor, nn

from hf_diloco.algorithm.codec import as_exact_bf16
from hf_diloco.core.fragments import Fragment
from hf_diloco.learner.model.adapters import residual_names
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.protocol import messages as ms
from hf_diloco.storage.base_model.files import BaseMatcher, base_files, base_names

logger = logging.getLogger(__name__)

_NUM_SAMPLED_VALUES = 64


def has_offer(model: nn.Module) -> bool:
    """Return whether an offer could shorten the upload of a model, or explain why it is long."""
    return any(map(base_files, base_names(model))) or bool(residual_names(model))


def make_offer(fragments: Iterable[tuple[Fragment, Tensor]], parameters: ModelParameters) -> ms.OfferBase:
    """Compare the model with the files that it was loaded from. The other ranks take part as in an upload."""
    names = base_names(parameters.model)
    matcher = BaseMatcher([path for name in names for path in base_files(name)])
    num_changed: Counter[str] = Counter()
    bytes_per_value = {}
    for name, shape, values, start in _pieces(fragments, parameters):
        matcher.compare(name, shape, values, start)
        num_changed[name] += len(values)
        bytes_per_value[name] = values.itemsize if as_exact_bf16(values[:_NUM_SAMPLED_VALUES]) is None else 2
    tensors = matcher.matches()
    for one in tensors:
        num_changed[one.name] -= one.num_values
    # A model that is trained from scratch may have taken only its configuration from the base.
    if not tensors and not residual_names(parameters.model):
        num_changed.clear()
    return ms.OfferBase(
        name=names[0] if names else type(parameters.model).__name__,
        other_names=tuple(names[1:]),
        tensors=tensors,
        num_changed_bytes=sum(count * bytes_per_value[name] for name, count in num_changed.items()),
    )


def _pieces(
    fragments: Iterable[tuple[Fragment, Tensor]], parameters: ModelParameters
) -> Iterator[tuple[str, tuple[int, ...], Tensor, int]]:
    """Yield each tensor's name and shape with a range of its flattened values and their start. Skip the adapters."""
    adapters = set(parameters.adapters)
    for fragment, values in fragments:
        for piece in fragment.slices:
            if piece.name not in adapters:
                part = values[piece.offset : piece.offset + piece.num_parameters]
                yield piece.name, parameters.shapes[piece.name], part, piece.first_value
    for name, tensor in parameters.auxiliary_values():
        yield name, tuple(tensor.shape), tensor.reshape(-1), 0


def explain_missing_files(learner_id: int, model: nn.Module) -> None:
    """Say why the weights of a base model could not be offered."""
    for name in base_names(model):
        if base_files(name):
            continue
        if base_files(name, "*pytorch_model*.bin"):
            logger.warning(
                "[learner %d] The syncer reads only safetensors files, and %r has none, so this learner uploads the "
                "weights that the run needs. To avoid that, convert the model with save_pretrained().",
                learner_id,
                name,
            )
        else:
            logger.info(
                "[learner %d] No weight files of %r were found, so this learner uploads the weights that the run "
                "needs. If the script passes cache_dir, set HF_HUB_CACHE to that directory.",
                learner_id,
                name,
            )
