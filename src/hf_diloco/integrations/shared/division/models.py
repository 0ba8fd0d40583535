"""Recognizes the models whose type shows how they treat the examples of a batch."""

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


def _kind_of(model: nn.Module) -> type:
    """Return the class that defines the ``forward`` method behind any wrappers of the compiler and of PEFT."""
    model = getattr(model, "_orig_mod", model)
    if type(model).__module__.startswith("peft.") and callable(get_base := getattr(model, "get_base_model", None)):
        model = get_base()
    # FSDP2 gives a model a subclass of its own.
    return next(kind for kind in type(model).__mro__ if "forward" in vars(kind))
