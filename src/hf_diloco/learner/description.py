"""Describes a learner's model and machine, so that the syncer can compare them with those of the run."""

from __future__ import annotations

import os
from collections.abc import Mapping

from hf_diloco.data.leases.declaration import SAME_DATA
from hf_diloco.errors import ConfigError
from hf_diloco.libraries import loaded_versions
from hf_diloco.model.parameters import ModelParameters
from hf_diloco.model.traits import model_traits
from hf_diloco.model.vocabulary import tokenizer_traits
from hf_diloco.protocol.traits import FrozenTensor, Trait

# Each takes about 350 bytes, and a message may have 32 MB.
_MAX_FROZEN_TENSORS = 40_000


def traits_of(parameters: ModelParameters, files: Mapping[str, bytes]) -> tuple[Trait, ...]:
    """Describe the libraries, the model, and the tokenizer among the ``files`` that are exported with it."""
    libraries = [Trait("library", name, version) for name, version in loaded_versions().items()]
    return (*libraries, *model_traits(parameters.model), *tokenizer_traits(files))


def frozen_of(parameters: ModelParameters) -> tuple[FrozenTensor, ...] | None:
    """Describe the frozen tensors. If there are too many, return ``None``, so that only their digest is compared."""
    tensors = tuple(parameters.frozen_tensors.values())
    return tensors if len(tensors) <= _MAX_FROZEN_TENSORS else None


def declares_same_data() -> bool:
    """Return the value of ``HF_DILOCO_SAME_DATA``. Raise ``ConfigError`` if it is not a boolean."""
    text = os.environ.get(SAME_DATA) or "0"
    if text.lower() not in ("1", "true", "0", "false"):
        raise ConfigError(f"{SAME_DATA}={text!r} is not a boolean. Set it to 1 or 0.")
    return text.lower() in ("1", "true")
