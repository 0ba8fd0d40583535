"""Saves a Sentence Transformers model without its weights, and records the paths of the omitted weight files."""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

from torch import nn

from hf_diloco.core.model_notes import ModelPart
from hf_diloco.learner.model.adapters import adapter_file_names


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
