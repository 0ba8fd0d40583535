"""Chooses the learner of a task, and describes what it trains."""

from torch import nn

from hf_diloco.algorithm.codec import digest
from hf_diloco.tools.simulate.real_size import RealSize
from workloads.data import dataset
from workloads.hub_models import HubClassifier, HubLora
from workloads.learner import Learner, build_model
from workloads.post_training import Dpo, FineTuning, Grpo, Lora, LoraDpo, NewHead, RewardModel
from workloads.tasks import Task

METHODS: dict[str | None, type[Learner]] = {
    None: Learner,
    "sft": FineTuning,
    "lora": Lora,
    "dpo": Dpo,
    "lora_dpo": LoraDpo,
    "grpo": Grpo,
    "reward": RewardModel,
    "head": NewHead,
    "hub_classifier": HubClassifier,
    "hub_lora": HubLora,
}


def real_size(task: Task, num_parameters: int = 10**9) -> RealSize:
    """Return the size that the trainable weights stand for, if the whole model stands for ``num_parameters``."""
    whole = RealSize(num_parameters)
    return whole.adapter(task.lora_rank) if issubclass(METHODS[task.post_training], (Lora, HubLora)) else whole


def base_digest(task: Task) -> str | None:
    """Identify what a task starts from, if that can differ between checkouts.

    Each checkout pre-trains its own base model, and processors round differently. Debian updates the sources of Linux.
    """
    if issubclass(METHODS[task.post_training], FineTuning):
        return digest(nn.utils.parameters_to_vector(build_model(task, 0).parameters()).detach())
    if task.text == "debian":
        _, (inputs, _) = dataset(task)
        return digest(inputs.flatten().float())
    return None
