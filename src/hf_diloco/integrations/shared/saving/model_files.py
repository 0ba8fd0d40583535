"""Collects the non-weight files of a model, such as its configuration and tokenizer, for export."""

import copy
import dataclasses
import json
import logging
import re
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from torch import nn
from torch.distributed.fsdp import FSDPModule
from transformers import PreTrainedModel
from transformers.dynamic_module_utils import custom_object_save

from hf_diloco.core.model_notes import NOTES_FILE, ModelNotes, ModelPart
from hf_diloco.core.scalars import plain
from hf_diloco.integrations.shared.model_group import ModelGroup
from hf_diloco.integrations.shared.saving.diffusers_model import (
    is_diffusers_model,
    save_diffusers_config,
    with_unscaled_adapter,
)
from hf_diloco.integrations.shared.saving.preprocessors import find_preprocessors
from hf_diloco.integrations.shared.saving.saves import unguarded
from hf_diloco.integrations.shared.saving.sentence_model import (
    check_custom_modules,
    is_sentence_model,
    save_without_weights,
)
from hf_diloco.learner.model.adapters import adapter_file_names, adapter_name, injected_adapter
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.storage.base_model.files import config_origin

logger = logging.getLogger(__name__)

_HUB_NAME = re.compile(r"[\w.-]+(/[\w.-]+)?")


def model_files(parameters: ModelParameters, processing_class: Any = None) -> dict[str, bytes]:
    """Return the non-weight files of a model (configuration, code, tokenizer, metadata) as a dict of name to content.

    A tokenizer or processor that ``processing_class`` lacks is looked up in the variables of the calling script.
    """
    if is_sentence_model(parameters.model):  # It saves its own tokenizers.
        files = _collect(parameters, [])
        check_custom_modules(parameters.model, files, lambda: _collect(parameters, []))
        return files
    if is_diffusers_model(parameters.model):  # A pipeline's tokenizer is in a separate directory.
        return _collect(parameters, [])
    return _collect(parameters, find_preprocessors(parameters.model, processing_class))


class ConfigFiles:
    """Keeps the syncer's copy of the model's configuration files current, once the learner has taken a step."""

    def __init__(
        self, parameters: ModelParameters, files: Mapping[str, bytes], send: Callable[[dict[str, bytes]], None] | None
    ) -> None:
        self.has_stepped = False
        self._files = files
        self._parameters = parameters
        self._send = send  # only on rank 0
        # Starts empty: the syncer's files may come from an earlier version of the script that never trained.
        self._sent: dict[str, bytes] = {}
        self._disk_error = ""  # of the latest attempt to collect the files

    def step(self) -> None:
        """Send the files after the first step, in which a model may complete its configuration."""
        if not self.has_stepped:
            self.has_stepped = True
            self.send_changes()

    def send_all(self) -> None:
        """Send the files that the learner has joined with, including its tokenizer."""
        if self._send is not None:
            self._send({name: content for name, content in self._files.items() if name != NOTES_FILE})

    def send_changes(self) -> None:
        """Send the files that are new or have changed, for example because the model has set ``problem_type``."""
        if not self.has_stepped or self._send is None:
            return
        try:
            files = _collect(self._parameters, [])
        except (OSError, TypeError, ValueError) as error:
            # After the other errors, the script's own save fails too.
            self._disk_error = str(error) if isinstance(error, OSError) else ""
            logger.warning("The model's current configuration cannot be saved for the export: %s", error)
            return
        self._disk_error = ""
        del files[NOTES_FILE]
        if changed := {name: content for name, content in files.items() if self._sent.get(name) != content}:
            self._sent.update(changed)
            self._send(changed)

    @property
    def unsent_problem(self) -> str:
        """The error for the user if a disk has kept the latest configuration from the syncer, or an empty string."""
        if not self._disk_error:
            return ""
        return (
            "RUN_DIR/model may have an outdated configuration, because the temporary directory has failed: "
            f"{self._disk_error}. Use the configuration that this learner saves, and set TMPDIR to a disk with room."
        )


def _collect(parameters: ModelParameters, preprocessors: Sequence[Any]) -> dict[str, bytes]:
    model = parameters.model
    parts: tuple[ModelPart, ...] = ()
    files = {}
    paths = {}
    with tempfile.TemporaryDirectory(prefix="hf-diloco-") as directory, unguarded():
        root = Path(directory)
        if is_sentence_model(model):
            parts = save_without_weights(model, root, _save_config)
            model = next((module for module in model.modules() if isinstance(module, PreTrainedModel)), model)
        elif isinstance(model, ModelGroup):
            for name, one in model.items():
                parts += _save_parts(one, root, name, f"{name}.")
        elif is_diffusers_model(model) or _has_hub_mixin(model):
            parts = _save_parts(model, root, "", "")
        else:
            _save_config(model, root)
        for preprocessor in preprocessors:
            preprocessor.save_pretrained(directory)
        for file in sorted(filter(Path.is_file, root.rglob("*"))):
            path = file.relative_to(root).as_posix()
            # a run stores flat file names
            name = re.sub(r"[^A-Za-z0-9_.-]", lambda match: f"+{ord(match[0]):x}+", path)
            files[name] = file.read_bytes()
            if name != path:
                paths[name] = path
    notes = ModelNotes(base_model=_base_model(model), adapter_names=parameters.adapter_names, parts=parts, paths=paths)
    return {**files, NOTES_FILE: notes.to_bytes()}


def _save_parts(model: nn.Module, root: Path, directory: str, prefix: str) -> tuple[ModelPart, ...]:
    """Save a model's configuration to ``root / directory``, and return where its weights should be exported."""
    (root / directory).mkdir(exist_ok=True)
    if is_diffusers_model(model):
        part = save_diffusers_config(model, _class(model), root, ModelPart(directory=directory, prefix=prefix))
        return with_unscaled_adapter(model, part)
    if _has_hub_mixin(model):
        _save_mixin_config(model, root / directory)
        return (ModelPart(directory=directory, prefix=prefix, is_pretrained=False),)
    _save_config(model, root / directory)
    return (ModelPart(directory=directory, prefix=prefix, adapter_names=adapter_file_names(model)),)


def _has_hub_mixin(model: nn.Module) -> bool:
    """Return whether a model is saved by the Hub's ``ModelHubMixin``, or by LeRobot's variant of it."""
    has_mixin = any(kind.__name__ in ("ModelHubMixin", "HubMixin") for kind in type(model).__mro__)
    return has_mixin and not isinstance(model, PreTrainedModel)


def _save_mixin_config(model: Any, directory: Path) -> None:
    config: Any = getattr(model, "_hub_mixin_config", None)
    try:
        if config is not None:
            values = config if isinstance(config, Mapping) else dataclasses.asdict(config)
            (directory / "config.json").write_text(
                json.dumps(plain(values), sort_keys=True, indent=2), encoding="utf-8"
            )
        elif hasattr(getattr(model, "config", None), "save_pretrained"):
            model.config.save_pretrained(directory)
    except TypeError as error:  # the script may never call save_pretrained, which would fail in the same way
        logger.warning("The exported model will have no config.json: %s", error)


def _save_config(model: Any, directory: Path) -> None:
    """Write the non-weight files of ``model.save_pretrained``, without changing the model."""
    if adapter := injected_adapter(model):
        model.peft_config[adapter].save_pretrained(str(directory))
    elif adapter_name(model) is not None:
        _save_adapter_config(model, str(directory))
    elif isinstance(model, PreTrainedModel):
        config = copy.deepcopy(model.config)
        vars(config).update(plain(vars(config)))
        config.architectures = [_class(model).__name__]
        config.dtype = str(model.dtype).removeprefix("torch.")
        if getattr(model, "_auto_class", None) is not None:  # the model's code is saved with it (trust_remote_code)
            custom_object_save(object.__new__(_class(model)), directory, config=config)  # type: ignore[arg-type]
        config.save_pretrained(directory)
        if model.can_generate() and model.generation_config is not None:
            model.generation_config.save_pretrained(directory)


def _save_adapter_config(model: Any, directory: str) -> None:
    config = copy.deepcopy(model.peft_config[adapter_name(model)])
    base = model.get_base_model()
    config.base_model_name_or_path = config.base_model_name_or_path or getattr(base, "name_or_path", None) or None
    config.inference_mode = True
    mapping = {"base_model_class": _class(base).__name__, "parent_library": _class(base).__module__}
    config.save_pretrained(directory, auto_mapping_dict=mapping if config.task_type is None else None)


def _class(model: nn.Module) -> type:
    """Return the model's original class, ignoring the subclass that FSDP2 creates."""
    return next(kind for kind in type(model).__mro__ if not issubclass(kind, FSDPModule))


def _base_model(model: nn.Module) -> str | None:
    """Return the Hub id of the base model, or None if it was loaded from a local path."""
    name = config_origin(getattr(model, "config", None))
    return name if name and _HUB_NAME.fullmatch(name) and not Path(name).exists() else None
