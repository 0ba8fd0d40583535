"""Recognizes the models whose type shows how they treat the examples of a batch."""

from typing import Any

from accelerate.utils import DynamoBackend
from accelerate.utils.other import is_compiled_module
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

_AVERAGING_HEADS = (
    "ForCausalLM", "LMHeadModel", "ForMaskedLM", "ForConditionalGeneration", "ForSequenceClassification",
    "ForTokenClassification", "ForQuestionAnswering", "ForMultipleChoice", "ForImageClassification",
    "ForAudioClassification",
)  # fmt: skip
_DENOISERS = ("diffusers.models.unets.", "diffusers.models.transformers.", "diffusers.models.controlnets.")


def has_batch_norm(model: nn.Module) -> bool:
    """Return whether a layer normalizes each example by the others."""
    return any(isinstance(module, _BatchNorm) for module in model.modules())


def has_known_loss(model: nn.Module) -> bool:
    """Return whether the model is one of Transformers that averages its loss over examples or labels."""
    kind = _kind_of(model)
    return kind.__module__.startswith("transformers.") and kind.__name__.endswith(_AVERAGING_HEADS)


def is_trained_per_example(model: nn.Module) -> bool:
    """Return whether scripts train this type of model with such an average, also if they compute it themselves."""
    return has_known_loss(model) or _kind_of(model).__module__.startswith(_DENOISERS)


def compiled_wrappers(model: nn.Module, accelerator: Any) -> list[nn.Module]:
    """Return the wrappers of ``torch.compile`` around the model and its parts, as far as the accelerator has them."""
    own = set(model.modules())
    modules = (module for outer in (model, *getattr(accelerator, "_models", ())) for module in outer.modules())
    return [module for module in dict.fromkeys(modules) if is_compiled_module(module) and module._orig_mod in own]


def has_static_shapes(compiled: list[nn.Module], accelerator: Any) -> bool:
    """Return whether the model is compiled with ``dynamic=False``, by the script or by its accelerator."""
    plugin = getattr(getattr(accelerator, "state", None), "dynamo_plugin", None)
    if plugin is not None and plugin.backend != DynamoBackend.NO and plugin.dynamic is False:
        return True
    return any(getattr(wrapper.dynamo_ctx, "_dynamic", None) is False for wrapper in compiled)


def has_static_graph(accelerator: Any) -> bool:
    """Return whether DDP expects every backward pass to be like the first."""
    holders = (getattr(accelerator, "ddp_handler", None), *getattr(accelerator, "_models", ()))
    return any(getattr(holder, "static_graph", False) for holder in holders)


def _kind_of(model: nn.Module) -> type:
    """Return the class that defines the ``forward`` method behind any wrappers of the compiler and of PEFT."""
    model = getattr(model, "_orig_mod", model)
    if type(model).__module__.startswith("peft.") and callable(get_base := getattr(model, "get_base_model", None)):
        model = get_base()
    # FSDP2 gives a model a subclass of its own.
    return next(kind for kind in type(model).__mro__ if "forward" in vars(kind))
