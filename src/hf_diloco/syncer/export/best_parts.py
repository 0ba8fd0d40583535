"""Reads the run's best model for a learner that has finished, and whose script ends with that model."""

import logging
from pathlib import Path

import torch
from torch import Tensor

from hf_diloco.core.fragment_values import fragment_values
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.packing import pack_tensors
from hf_diloco.errors import DiLoCoError
from hf_diloco.protocol import messages as ms
from hf_diloco.storage.catalog.catalog import Catalog
from hf_diloco.storage.checkpoint import load_tensors, read_meta
from hf_diloco.storage.fragment_files import fragment_path
from hf_diloco.storage.global_model.auxiliary import of_model

logger = logging.getLogger(__name__)


def read_part(catalog: Catalog, layout: FragmentLayout, request: ms.NeedBestPart) -> Tensor | None:
    """Return the payload of a ``BestPart``, or None if the syncer no longer has that model."""
    path = next((one.path for one in catalog.stored if one.weights.digest == request.digest), None)
    if path is None:
        return None
    try:
        if request.fragment_index is None:
            return pack_tensors(_changed_tensors(path))
        fragment = layout.fragments[request.fragment_index]
        values = load_tensors(fragment_path(path, fragment.index))["published"]
        if len(values) < fragment.num_parameters:  # The rest was still frozen.
            frozen = load_tensors(path / "constants.safetensors") | _changed_tensors(path)
            values = fragment_values(fragment, frozen, values)
        return values.view(torch.uint8)
    except DiLoCoError as error:
        logger.warning("[syncer] A learner cannot get the best model: %s", error)
        return None


def _changed_tensors(checkpoint: Path) -> dict[str, Tensor]:
    has_changed = read_meta(checkpoint).get("has_changed_constants")
    return of_model(load_tensors(checkpoint / "changed.safetensors")) if has_changed else {}
