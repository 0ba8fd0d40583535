"""Describes a learner's script, model and machine, so that the syncer can compare them with those of the run."""

import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from hf_diloco.core.scalars import plain
from hf_diloco.data.leases.declaration import OWN_DATA
from hf_diloco.data.sources.source import Source
from hf_diloco.errors import ConfigError
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.learner.model.traits import model_traits, reference_traits
from hf_diloco.learner.model.vocabulary import tokenizer_traits
from hf_diloco.learner.origin import Origin
from hf_diloco.libraries import loaded_versions
from hf_diloco.processes.own_arguments import may_select_data
from hf_diloco.protocol.recipe_batch import RecipePosition
from hf_diloco.protocol.schedule import StepSpec, TrainingSpec
from hf_diloco.protocol.traits import FrozenTensor, Trait, WeightsOrigin
from hf_diloco.storage.base_model.files import base_names

# Each takes about 350 bytes, and a message may have 32 MB.
_MAX_FROZEN_TENSORS = 40_000
# Every checkpoint of Trainer or Accelerate has one of these files.
_CHECKPOINT_FILES = ("trainer_state.json", "random_states_0.pkl")


@dataclass(frozen=True, kw_only=True)
class JoiningScript:
    """What a training script brings to a run."""

    total_steps: int | None  # None accepts the length of the run.
    steps_from_epochs: bool = False  # The steps were computed from epochs, so the first learner's value is used.
    follows_length: bool = False  # The script trains until the run ends, even if that is after `total_steps`.
    step: StepSpec = field(default_factory=StepSpec)
    optimizer: Any = None
    scheduler: Any = None
    steps_scheduler: bool = True  # Otherwise, the integration keeps the scheduler at the run's position.
    phases: tuple[int, int] = (0, 0)  # The steps of the warm-up and the final decay, unless they are shares of the run
    accelerator: Any = None  # The accelerator that clips the gradients
    processing_class: Any = None  # The tokenizer or processor to export
    references: Mapping[str, nn.Module] = field(default_factory=dict)  # Untrained models that the loss depends on
    outputs: tuple[str, ...] = ()  # The directories and names under which the script saves and logs

    # The checkpoint that the model was loaded from. A new run starts at its position.
    resumed_at: int = 0  # The global step
    resumed_from: str = ""  # The run key
    recipe_position: RecipePosition | None = None
    work_record: str = ""  # The unmerged steps, from `Leader.work_record`

    # `Membership` derives the remaining fields.
    source: Source | None = None  # The training data, if the syncer distributes it
    why_undivided: str = ""  # Why it cannot, unless the user has turned distribution off
    num_shards: int | None = None  # The number of shards, if the script has called `shard_dataset`
    files: Mapping[str, bytes] = field(default_factory=dict)  # The config and tokenizer files to export
    training: TrainingSpec | None = None

    def __post_init__(self) -> None:
        for name in ("total_steps", "steps_from_epochs", "step", "phases", "resumed_at", "num_shards"):
            object.__setattr__(self, name, plain(getattr(self, name)))


def traits_of(parameters: ModelParameters, script: JoiningScript) -> tuple[Trait, ...]:
    """Describe the libraries, the models, and the tokenizer among the files that are exported."""
    libraries = [Trait("library", name, version) for name, version in loaded_versions().items()]
    precision = Trait("precision", "the dtype of the trained weights", parameters.precision)
    models = [*model_traits(parameters.model), *reference_traits(script.references)]
    return (*libraries, precision, *models, *tokenizer_traits(script.files))


def frozen_of(parameters: ModelParameters) -> tuple[FrozenTensor, ...] | None:
    """Describe the frozen tensors. If there are too many, return ``None``, so that only their digest is compared."""
    tensors = tuple(parameters.frozen_tensors.values())
    return tensors if len(tensors) <= _MAX_FROZEN_TENSORS else None


def weights_origin(parameters: ModelParameters, script: JoiningScript) -> WeightsOrigin:
    """Tell where the model's present weights come from, without involving other ranks."""
    if script.resumed_at:
        return "checkpoint" if any(map(_is_in_checkpoint, base_names(parameters.model))) else "replaced"
    origin = Origin()
    for name, tensor in parameters.trainable.items():
        local = tensor.to_local() if hasattr(tensor, "to_local") else tensor
        if len(parameters.shapes[name]) == 1 and type(local) in (Tensor, nn.Parameter):
            origin.record_tensor(name, local.detach())
    if origin.is_trained:
        return "trained"
    return "untrained" if origin.is_untrained else "unknown"


def _is_in_checkpoint(name: str) -> bool:
    """Return whether a model's name is the directory of a training checkpoint, or a directory in one."""
    directories = (Path(name), Path(name).absolute().parent) if os.path.isdir(name) else ()
    return any(os.path.isfile(directory / file) for directory in directories for file in _CHECKPOINT_FILES)


def has_own_data(script: JoiningScript) -> bool:
    """Return whether the learner reads a partition, or its user has said that it may have other data than the run."""
    is_own = is_declared(OWN_DATA) if os.environ.get(OWN_DATA) else may_select_data(script.outputs)
    return is_own or script.num_shards is not None


def is_declared(variable: str, default: str = "0") -> bool:
    """Return the value of a variable that turns something on. Raise ``ConfigError`` if it is not a boolean."""
    text = os.environ.get(variable) or default
    if text.lower() not in ("1", "true", "0", "false"):
        raise ConfigError(f"{variable}={text!r} is not a boolean. Set it to 1 or 0.")
    return text.lower() in ("1", "true")
