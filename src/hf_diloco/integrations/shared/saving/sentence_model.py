"""Saves a Sentence Transformers model without its weights, and records the paths of the omitted weight files."""

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import cache, partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from safetensors import safe_open
from torch import nn

from hf_diloco.core.model_notes import TORCH_SAVE_ENDINGS, WEIGHT_ENDINGS, ModelNotes, ModelPart
from hf_diloco.errors import UnsupportedError
from hf_diloco.integrations.shared.overrides import temporarily
from hf_diloco.learner.model.adapters import adapter_file_names
from hf_diloco.learner.model.stored import is_plain


def is_sentence_model(model: nn.Module) -> bool:
    """Return whether the model is a ``SentenceTransformer``, a ``CrossEncoder`` or a ``SparseEncoder``."""
    from_library = any(kind.__module__.startswith("sentence_transformers.") for kind in type(model).__mro__)
    return from_library and hasattr(model, "save_pretrained")


def save_without_weights(model: Any, root: Path, save_config: Callable[[Any, Path], None]) -> tuple[ModelPart, ...]:
    """Call ``save_pretrained`` on a Sentence Transformers model, but skip writing the weights.

    This lets the library create its own directory layout for modules such as pooling and dense layers. The weights are
    skipped because they can be large or sharded across ranks.

    Args:
        model: The Sentence Transformers model.
        root: The empty directory to save to.
        save_config: A function that saves the configuration of a Transformers or PEFT model to a directory.

    Returns:
        A ``ModelPart`` for each submodule that has weights.
    """
    parts: list[ModelPart] = []

    def record(name: str, path: str, **fields: Any) -> None:
        directory = "/".join(Path(path).relative_to(root).parts)
        parts.append(ModelPart(directory=directory, prefix=f"{name}.".replace("_orig_mod.", ""), **fields))

    def save_pretrained(name: str, module: nn.Module, path: str, **_: Any) -> None:
        save_config(module, Path(path))
        record(name, path, adapter_names=adapter_file_names(module))

    def save_torch_weights(name: str, path: str, *_: Any, **__: Any) -> None:
        record(name, path, is_pretrained=False)

    def save(name: str, original: Callable[..., None], path: str, *args: Any, **kwargs: Any) -> None:
        original(path, *args, **kwargs)
        if (weights := Path(path, "model.safetensors")).exists():  # some modules write their state dict directly
            weights.unlink()
            save_torch_weights(name, path)
        module = model.get_submodule(name)
        for file in _weight_files(Path(path)):
            if _holds_state_dict(file, module):
                file.unlink()
                record(name, str(file.parent), is_pretrained=False, weights_name=file.name)

    with ExitStack() as stack:
        for name, module in list(model.named_modules())[1:]:
            methods: dict[str, Any] = {}
            if hasattr(type(module), "save_pretrained"):
                methods["save_pretrained"] = partial(save_pretrained, name, module)
            elif hasattr(type(module), "save"):
                methods["save"] = partial(save, name, module.save)
                methods["save_torch_weights"] = partial(save_torch_weights, name)
            if methods:
                stack.enter_context(patch.multiple(module, create=True, **methods))
        model.save_pretrained(str(root), create_model_card=False)
    return tuple(parts)


def check_custom_modules(
    model: nn.Module, files: Mapping[str, bytes], collect: Callable[[], Mapping[str, bytes]]
) -> None:
    """Raise ``UnsupportedError`` if one of the ``files`` from ``collect`` depends on a custom module's trained weights.

    The syncer writes only state dicts, and copies all other files as they are. This changes the weights for a moment,
    so call it before joining the run.
    """
    notes = ModelNotes.of(files)
    pretrained = tuple(part.prefix for part in notes.parts if part.is_pretrained)  # too large to copy
    repeated = cache(collect)
    for prefix, module in model.named_modules():
        if not hasattr(type(module), "save") or type(module).__module__.startswith("sentence_transformers."):
            continue
        with ExitStack() as stack:
            for name, weight in module.named_parameters(prefix):
                is_pretrained = name.replace("_orig_mod.", "").startswith(pretrained)
                if weight.requires_grad and is_plain(weight) and not is_pretrained:
                    stack.enter_context(temporarily(weight, "data", weight.data + 1))
            changed = collect()
        differing = [name for name in files if files[name] != changed.get(name)]
        # A file that differs anyway, for example by a timestamp, is judged by its name.
        names = [name for name in differing if name.endswith(WEIGHT_ENDINGS) or files[name] == repeated().get(name)]
        if stale := [notes.paths.get(name, name) for name in names]:
            raise UnsupportedError(
                f"The module {type(module).__name__} saves its weights in {stale[0]}, which is not its state dict, so "
                "RUN_DIR/model would lack their training. In its `save` method, call "
                "self.save_torch_weights(output_path), and in `load`, call load_torch_weights."
            )


def _weight_files(directory: Path) -> list[Path]:
    return sorted(path for path in directory.rglob("*") if path.name.endswith(WEIGHT_ENDINGS))


def _holds_state_dict(file: Path, module: nn.Module) -> bool:
    """Return whether a file has all parameters of a module under their own names, and besides them only its buffers."""
    if file.suffix == ".safetensors":
        with safe_open(file, "pt") as opened:
            names = set(opened.keys())
    elif file.suffix in TORCH_SAVE_ENDINGS:
        try:
            content = torch.load(file, map_location="cpu", weights_only=True)
        except Exception:  # A file of another format causes errors of many kinds.
            return False
        names = set(content) if isinstance(content, dict) else set()
    else:
        return False
    parameters, buffers = dict(module.named_parameters()).keys(), dict(module.named_buffers()).keys()
    return bool(names) and names - buffers == parameters
