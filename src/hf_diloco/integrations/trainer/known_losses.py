"""Recognizes the trainers whose type shows whether their device batch may be divided."""

from transformers import Trainer

from hf_diloco.integrations.shared.division.decision import DIVIDES, Verdict
from hf_diloco.integrations.shared.division.models import has_known_loss

_AVERAGING_TRAINERS = (
    "Trainer",
    "SFTTrainer",
    "DPOTrainer",
    "RewardTrainer",
    "ORPOTrainer",
    "CPOTrainer",
    "GKDTrainer",
)
# These compare examples outside the autograd graph, or by their order, which no derivative shows.
_COMPARING_TRAINERS = ("KTOTrainer", "BCOTrainer")
_COMPARING_DPO_LOSSES = ("aot", "aot_pair", "aot_unpaired")


def prepares_ahead(trainer: Trainer) -> bool:
    """Return whether a trainer prepares the inputs of several batches at once, and counts them, as GRPO's does."""
    return type(trainer)._prepare_inputs is not Trainer._prepare_inputs


def known_loss(trainer: Trainer) -> Verdict | None:
    """Return whether a trainer's device batch may be divided, or None if its loss has to be measured."""
    if prepares_ahead(trainer):
        return Verdict(divides=False, reason="its trainer overrides _prepare_inputs", is_final=True)
    kinds = type(trainer).__mro__
    loss_types = getattr(trainer.args, "loss_type", None)
    loss_types = loss_types if isinstance(loss_types, list | tuple) else [loss_types]
    is_comparing = any(_is_from_library(kind) and kind.__name__ in _COMPARING_TRAINERS for kind in kinds)
    if is_comparing or any(name in _COMPARING_DPO_LOSSES for name in loss_types):
        return Verdict(divides=False, reason="its loss compares the examples of a batch")
    owner = next(kind for kind in kinds if {"compute_loss", "training_step"} & vars(kind).keys())
    is_averaging = _is_from_library(owner) and owner.__name__ in _AVERAGING_TRAINERS
    has_own_function = trainer.compute_loss_func is not None and not _is_from_library(trainer.compute_loss_func)
    is_replaced = has_own_function or "compute_loss" in vars(trainer)
    assert trainer.model is not None
    return DIVIDES if is_averaging and not is_replaced and has_known_loss(trainer.model) else None


def _is_from_library(code: object) -> bool:
    return getattr(code, "__module__", "").startswith(("transformers.", "trl."))
