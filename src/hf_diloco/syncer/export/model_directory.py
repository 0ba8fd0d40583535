"""Exports the global model in the same directory layout as ``Trainer.save_model()``."""

import contextlib
import io
import json
import logging
import os
import shutil
import warnings
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from torch import Tensor

from hf_diloco.core.model_notes import NOTES_FILE, TORCH_SAVE_ENDINGS, WEIGHT_ENDINGS, ModelNotes, ModelPart
from hf_diloco.errors import DiLoCoError
from hf_diloco.storage.checkpoint import check_plain_name, replace_directory
from hf_diloco.storage.files import NotWrittenError
from hf_diloco.storage.saved_run import History, SavedRun
from hf_diloco.syncer.export.model_card import add_evaluation, model_card, run_facts
from hf_diloco.syncer.export.weight_files import Weight, converted, write_weights
from hf_diloco.syncer.status.accounting import Ledger

logger = logging.getLogger(__name__)

Shapes = Mapping[str, Sequence[int]]


def export_model(
    values: Mapping[str, Tensor],
    auxiliary: Mapping[str, Tensor],
    files: Mapping[str, bytes],
    out: Path,
    facts: Mapping[str, Any] | None = None,
    *,
    is_durable: bool = True,
) -> str | None:
    """Export the model to the directory ``out`` atomically, with floating-point tensors in fp32.

    For a PEFT model, only the adapter is saved. A Sentence Transformers model is saved module by module. Transformers
    models use the same tensor names as their checkpoints on the Hub, and other models use their state dict keys.

    Args:
        values: The trained parameters by name, with tied parameters listed only once. The mapping may load tensors
            lazily, since only a few layers are needed at a time. A ``shapes`` attribute avoids loading them twice.
        auxiliary: Frozen parameters and persistent buffers.
        files: The contents of the configuration, tokenizer and :class:`~hf_diloco.core.model_notes.ModelNotes` files.
        out: The output directory. It is replaced if it already exists.
        facts: The training details to list in the model card, as returned by :func:`run_facts`.
        is_durable: Whether to wait until the files are on disk. If False, ``out`` must not exist yet.

    Returns:
        A warning message if the Transformers Auto classes may be unable to load the model, otherwise ``None``.

    Raises:
        DiLoCoError: If ``out`` cannot be written or one of ``files`` is invalid. ``out`` is left unchanged.
    """
    for name in files:
        check_plain_name(name)
    notes = ModelNotes.of(files)
    weights = _weights(values, auxiliary)
    out = Path(out).absolute()
    temporary = out.with_name(f".{out.name}.{os.getpid()}")
    try:
        shutil.rmtree(temporary, ignore_errors=True)
        temporary.mkdir(parents=True)
        _write_files(files, notes, temporary)
        parts = notes.parts or (ModelPart(adapter_names=notes.adapter_names),)
        notices = [_write_part(part, weights, temporary / part.directory) for part in parts]
        architecture = (_read_config(temporary).get("architectures") or ["Model"])[0]
        kind = architecture if notes.adapter_names is None else "Adapter"
        card = model_card(kind, notes, facts or {}, _library(notes, files))
        (temporary / "README.md").write_text(card, encoding="utf-8")
        if is_durable:
            replace_directory(temporary, out)
        else:
            temporary.rename(out)
    except (OSError, SafetensorError) as error:
        raise NotWrittenError(f"The model could not be written to {out}: {error}") from error
    finally:
        shutil.rmtree(temporary, ignore_errors=True)
    return " ".join(filter(None, notices)) or None


def prepare_export(files: Mapping[str, bytes]) -> None:
    """Import the model's class ahead of :func:`export_model`, which would otherwise spend several seconds on that."""
    if "config.json" in files and ModelNotes.of(files).adapter_names is None:
        with contextlib.suppress(ValueError, _UnknownArchitectureError):  # the export reports these
            _model_class(json.loads(files["config.json"]))


def export_checkpoint(saved: SavedRun, out: Path, *, is_durable: bool = True) -> str | None:
    """Export the model of a checkpoint. See :func:`export_model`."""
    ledger = Ledger.of_checkpoint(saved, History(), ())
    step, num_steps = saved.facts.outer_step, saved.run_spec.last_step
    if saved.facts.num_recipe_steps:
        step, num_steps = min(saved.step, saved.facts.num_recipe_steps), saved.facts.num_recipe_steps
    facts = run_facts(saved.run_spec, ledger, saved.facts.coverage, step, num_steps)
    values, auxiliary = saved.lazy_tensors(), saved.auxiliary_tensors
    notice = export_model(values, auxiliary, saved.checkpoint.files, out, facts, is_durable=is_durable)
    catalog = saved.catalog()
    add_evaluation(Path(out), catalog, catalog.scores.loss_of(saved.digests))
    return notice


def _library(notes: ModelNotes, files: Mapping[str, bytes]) -> str:
    """Return the Hub's name for the library that loads the exported model."""
    if "modules.json" in files:
        return "sentence-transformers"
    if any(part.weights_name for part in notes.parts):
        return "diffusers"
    return "transformers" if "config.json" in files and not notes.parts else "pytorch"


def _weights(values: Mapping[str, Tensor], auxiliary: Mapping[str, Tensor]) -> dict[str, Weight]:
    """Describe the tensors to export, with the floating-point ones in fp32."""

    def read(tensors: Mapping[str, Tensor], name: str, dtype: torch.dtype) -> Tensor:
        return tensors[name].detach().to("cpu", dtype).contiguous()

    weights = {}
    shapes = getattr(values, "shapes", None) or {name: tensor.shape for name, tensor in values.items()}
    for name, shape in shapes.items():
        weights[name] = Weight(torch.float32, tuple(shape), partial(read, values, name, torch.float32))
    for name, tensor in auxiliary.items():
        dtype = torch.float32 if tensor.is_floating_point() else tensor.dtype
        weights[name] = Weight(dtype, tuple(tensor.shape), partial(read, auxiliary, name, dtype))
    return weights


def _write_files(files: Mapping[str, bytes], notes: ModelNotes, directory: Path) -> None:
    for name, content in files.items():
        path = directory / notes.paths.get(name, name)
        if path.name.endswith(WEIGHT_ENDINGS):
            logger.warning("Skipping the learner's weight file %s: only the global parameters are exported.", name)
        elif name != NOTES_FILE:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)


def _write_part(part: ModelPart, all_weights: Mapping[str, Weight], directory: Path) -> str | None:
    if part.adapter_names is None:
        sources = {name.removeprefix(part.prefix): name for name in all_weights if name.startswith(part.prefix)}
    else:
        sources = {in_file: part.prefix + name for in_file, name in part.adapter_names.items()}
    if missing := set(sources.values()) - all_weights.keys():
        raise DiLoCoError(
            f"{min(missing)!r} is part of the adapter, but the run has no such tensor. Use the adapter that the "
            "training script saved in its output directory instead."
        )
    weights = {name: all_weights[source] for name, source in sources.items()}
    weights |= {name: _scaled(weights[name], scale) for name, scale in part.scales.items() if name in weights}
    is_pretrained = part.is_pretrained and part.adapter_names is None
    skeleton = None
    notice = part.notice
    if is_pretrained and (config := _read_config(directory)):
        (directory / "config.json").write_text(json.dumps(config, indent=2) + "\n", encoding="utf-8")
        try:
            skeleton = _skeleton(_model_class(config), directory / "config.json")
            aliases = _match_skeleton({name: weight.shape for name, weight in weights.items()}, skeleton)
        except _UnknownArchitectureError as error:
            skeleton = None
            notice = f"{error}. Load the exported weights with the class that trained them."

    def save_pretrained(state: dict[str, Tensor], scratch: Path) -> None:
        assert skeleton is not None
        state |= {alias: state[name] for alias, name in aliases.items() if name in state}
        with _without_progress_bars():
            skeleton.save_pretrained(scratch, state_dict=state)

    directory.mkdir(parents=True, exist_ok=True)
    default_name = "model.safetensors" if part.adapter_names is None else "adapter_model.safetensors"
    target = directory / (part.weights_name or default_name)
    if target.name.endswith(TORCH_SAVE_ENDINGS):
        _write_with_torch({name: all_weights[source].read().clone() for name, source in sources.items()}, target)
    elif skeleton is None:
        write_weights(weights, target, may_shard=is_pretrained, metadata=part.metadata)
    else:
        with converted(weights, save_pretrained, directory) as hub_weights:
            write_weights(hub_weights, target, metadata=part.metadata)
    return notice


def _scaled(weight: Weight, scale: float) -> Weight:
    return replace(weight, read=lambda: weight.read() * scale)


def _write_with_torch(state: dict[str, Tensor], target: Path) -> None:
    content = io.BytesIO()  # For a full disk, `torch.save` would not raise an `OSError`.
    torch.save(state, content)
    target.write_bytes(content.getbuffer())


@contextlib.contextmanager
def _without_progress_bars() -> Iterator[None]:
    """Keep Transformers from drawing over the syncer's live table."""
    from transformers.utils import logging as transformers_logging

    were_enabled = transformers_logging.is_progress_bar_enabled()
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Cannot (dis|en)able progress bars")  # HF_HUB_DISABLE_PROGRESS_BARS is set
        transformers_logging.disable_progress_bar()  # type: ignore[no-untyped-call]
        try:
            yield
        finally:
            if were_enabled:
                transformers_logging.enable_progress_bar()  # type: ignore[no-untyped-call]


def _read_config(directory: Path) -> dict[str, Any]:
    """Load ``config.json`` and set every dtype in it to fp32. Return an empty dict if the file does not exist."""
    try:
        config = json.loads((directory / "config.json").read_bytes())
    except FileNotFoundError:
        return {}
    except ValueError as error:
        raise DiLoCoError(f"The run's config.json is not valid JSON: {error}") from error
    if not isinstance(config, dict):
        raise DiLoCoError(f"The run's config.json holds a {type(config).__name__}, not an object.")
    _set_dtype(config)
    return {**config, "dtype": "float32"}


def _set_dtype(config: dict[str, Any]) -> None:
    config.pop("torch_dtype", None)
    if "dtype" in config:
        config["dtype"] = "float32"
    for part in config.values():
        if isinstance(part, dict):
            _set_dtype(part)


class _UnknownArchitectureError(Exception):
    """Raised when the tensors to export do not match any Transformers model class."""


def _model_class(config: dict[str, Any]) -> Any:
    import transformers

    architecture = (config.get("architectures") or ["none named in config.json"])[0]
    model_class = getattr(transformers, str(architecture), None)
    if not (isinstance(model_class, type) and issubclass(model_class, transformers.PreTrainedModel)):
        raise _UnknownArchitectureError(f"The architecture ({architecture}) is not a Transformers model class")
    return model_class


def _skeleton(model_class: Any, config_file: Path) -> Any:
    """Instantiate a model on the meta device."""
    try:
        # Transformers has its own encoding for infinite values, which it only decodes when it reads a file.
        config = model_class.config_class.from_json_file(config_file)
        with torch.device("meta"):
            skeleton = model_class(config)
        skeleton.tie_weights()  # some Transformers releases skip this on the meta device
        return skeleton
    except Exception as error:  # model code can raise anything, and the weights must still be saved
        raise _UnknownArchitectureError(f"{model_class.__name__} cannot be built from config.json ({error})") from error


def _match_skeleton(shapes: Shapes, skeleton: Any) -> dict[str, str]:
    """Validate names and shapes against the meta model, and map tied tensor names to their canonical names."""
    tied: dict[int, list[str]] = {}
    for name, parameter in skeleton.named_parameters(remove_duplicate=False):
        tied.setdefault(id(parameter), []).append(name)
    aliases = {}
    for names in tied.values():
        if held := [name for name in names if name in shapes]:
            aliases.update({name: held[0] for name in names if name not in shapes})
    expected = {name: list(tensor.shape) for name, tensor in skeleton.state_dict().items()}
    found = {name: list(shapes[aliases.get(name, name)]) for name in (*shapes, *aliases)}
    for name in [*expected, *found]:
        if expected.get(name) != found.get(name):
            raise _UnknownArchitectureError(
                f"{name} {_describe_shape(found.get(name))} in the run, but {_describe_shape(expected.get(name))} in "
                f"{type(skeleton).__name__}"
            )
    return aliases


def _describe_shape(shape: list[int] | None) -> str:
    return "is missing" if shape is None else f"has shape {shape}"
