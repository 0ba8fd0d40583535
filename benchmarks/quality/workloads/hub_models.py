"""Fine-tuning of models from the Hub on the definitions of a dictionary."""

import torch
import transformers
from torch import Tensor, nn

from hf_diloco.learner.model.adapters import adapter_parameter_names
from workloads.data import TOPICS
from workloads.learner import TorchLearner


class _HubLearner(TorchLearner):
    def _build(self, seed: int) -> None:
        transformers.logging.disable_progress_bar()
        super()._build(seed)

    def batch_loss(self, inputs: Tensor, targets: Tensor) -> Tensor:
        return self.model(input_ids=inputs, labels=targets).loss

    def score(self) -> float:
        return self.held_out_loss()


class HubClassifier(_HubLearner):
    """Trains all weights, including the embeddings, to predict the subject of a definition."""

    def create_model(self) -> nn.Module:
        name = self._task.hub_model
        return transformers.AutoModelForSequenceClassification.from_pretrained(name, num_labels=len(TOPICS))


class HubLora(_HubLearner):
    """Trains an adapter of a language model on the definitions."""

    def create_model(self) -> nn.Module:
        import peft  # Its import takes seconds, and no other task needs it.

        model = transformers.AutoModelForCausalLM.from_pretrained(self._task.hub_model, dtype=torch.float32)
        rank = self._task.lora_rank
        model = peft.get_peft_model(model, peft.LoraConfig(r=rank, lora_alpha=2 * rank))
        self.adapters = adapter_parameter_names(model)
        return model
