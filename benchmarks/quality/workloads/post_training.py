"""The post-training methods of the quality benchmark, for a small Llama that was pre-trained on English.

They use the losses of TRL without its trainers, so that a step takes milliseconds. trl_trainers.py runs the real ones.
"""

from dataclasses import replace

import torch
from torch import Tensor, nn
from torch.nn import functional

from workloads.data import NUM_CLASSES, NUM_FEATURES, held_out
from workloads.learner import Learner, TorchLearner, build_model
from workloads.small_llama import SmallLlama
from workloads.tasks import TASKS

_PROMPT_LENGTH = 8
_VOWELS = torch.tensor(list(b"aeiou"))


class FineTuning(Learner):
    """Supervised fine-tuning of all weights."""

    def _build(self, seed: int) -> None:
        super()._build(seed)
        torch.manual_seed(seed)
        self.prepare()

    def prepare(self) -> None:
        """Add what the method needs to the pre-trained model."""

    def score(self) -> float:
        return self.held_out_loss()

    def pretraining_loss(self) -> float:
        return self._llama.loss(*held_out(replace(self._task, text=TASKS["base"].text)))


class Lora(FineTuning):
    """Supervised fine-tuning with LoRA at a scale of 1 on all linear layers."""

    def prepare(self) -> None:
        linear = {name: weight for name, weight in self.weights.items() if name.endswith("_proj.weight")}
        self.weights = {}
        self._factors = []
        for name, weight in linear.items():
            down = torch.nn.Linear(weight.shape[1], self._task.lora_rank).weight.detach()
            up = torch.zeros(len(weight), self._task.lora_rank)
            self.weights |= {f"{name}.lora_A": down, f"{name}.lora_B": up}
            self._factors.append((weight, weight.detach().clone(), down, up))
        self.adapters = tuple(self.weights)
        self._optimizers = [torch.optim.AdamW(self.weights.values(), weight_decay=0.0, fused=True)]

    def _merge_adapters(self) -> None:
        for weight, frozen, down, up in self._factors:
            torch.addmm(frozen, up, down, out=weight.data)

    def backward(self, inputs: Tensor, targets: Tensor) -> None:
        self._merge_adapters()
        super().backward(inputs, targets)
        for weight, _, down, up in self._factors:
            down.grad, up.grad = up.T @ weight.grad, weight.grad @ down.T

    def held_out_loss(self) -> float:
        self._merge_adapters()
        return super().held_out_loss()

    def pretraining_loss(self) -> float:
        self._merge_adapters()
        return super().pretraining_loss()


def _preferences(inputs: Tensor) -> Tensor:
    """Give each pair of sequences one prompt, and put the completion with more vowels first."""
    pairs = inputs.unflatten(0, (-1, 2)).clone()
    pairs[:, 1, :_PROMPT_LENGTH] = pairs[:, 0, :_PROMPT_LENGTH]
    order = torch.isin(pairs, _VOWELS).sum(2, keepdim=True).argsort(dim=1, descending=True, stable=True)
    return pairs.take_along_dim(order, 1).flatten(0, 1)


class _Pairwise(FineTuning):
    """Learns to give the chosen completion of a pair a higher reward than the rejected one."""

    num_rows_per_example = 2

    def rewards(self, tokens: Tensor, logits: Tensor) -> Tensor:
        """Return the reward of each sequence."""
        raise NotImplementedError

    def _margins(self, tokens: Tensor, logits: Tensor) -> Tensor:
        rewards = self.rewards(tokens, logits)
        return rewards[::2] - rewards[1::2]

    def _held_out_margins(self) -> Tensor:
        tokens = _preferences(held_out(self._task)[0])
        return self._margins(tokens, self._llama.logits(tokens))

    def backward(self, inputs: Tensor, targets: Tensor) -> None:
        tokens = _preferences(inputs)
        self._llama.backward(tokens, lambda logits: -functional.logsigmoid(self._margins(tokens, logits)).mean())

    def held_out_loss(self) -> float:
        return float(-functional.logsigmoid(self._held_out_margins()).mean())


class Dpo(_Pairwise):
    """Direct preference optimization. Its score is the reward margin."""

    BETA = 0.1

    def prepare(self) -> None:
        self._reference = SmallLlama(build_model(self._task, 0))

    def rewards(self, tokens: Tensor, logits: Tensor) -> Tensor:
        log_ratios = logits.log_softmax(1) - self._reference.logits(tokens).log_softmax(1)
        completions = tokens[:, None, _PROMPT_LENGTH:]
        return self.BETA * log_ratios[:, :, _PROMPT_LENGTH - 1 : -1].gather(1, completions).sum((1, 2))

    def score(self) -> float:
        return float(self._held_out_margins().mean())


class LoraDpo(Lora, Dpo):
    """Direct preference optimization of a LoRA adapter."""

    def prepare(self) -> None:
        Lora.prepare(self)
        Dpo.prepare(self)

    def score(self) -> float:
        self._merge_adapters()
        return super().score()


class RewardModel(_Pairwise):
    """A new head on the last token. It takes the place of the language model's row for an unused character."""

    def prepare(self) -> None:
        rows = self.weights.pop("lm_head.weight")
        head = rows.data[:1]
        head.grad = rows.grad[:1]
        self._replaced = head.clone()
        self.weights["score.weight"] = head.normal_(std=0.02)

    def rewards(self, tokens: Tensor, logits: Tensor) -> Tensor:
        return logits[:, 0, -1]

    def pretraining_loss(self) -> float:
        head = self.weights["score.weight"]
        trained = head.clone()
        head.copy_(self._replaced)
        loss = super().pretraining_loss()
        head.copy_(trained)
        return loss


class Grpo(FineTuning):
    """On-policy GRPO. A completion is one character, which is rewarded if it repeats the last one of the prompt."""

    NUM_GENERATIONS = 8
    PROMPT_ENDS = slice(_PROMPT_LENGTH - 1, None, _PROMPT_LENGTH)  # a sequence holds four prompts

    def _policy(self, logits: Tensor) -> Tensor:
        return logits.mT[:, self.PROMPT_ENDS].flatten(0, 1).log_softmax(1)

    def _answers(self, inputs: Tensor) -> Tensor:
        return inputs[:, self.PROMPT_ENDS].reshape(-1, 1)

    def backward(self, inputs: Tensor, targets: Tensor) -> None:
        def loss(logits: Tensor) -> Tensor:
            policy = self._policy(logits)
            completions = policy.detach().exp().multinomial(self.NUM_GENERATIONS, replacement=True)
            rewards = (completions == self._answers(inputs)).float()
            advantages = (rewards - rewards.mean(1, keepdim=True)) / (rewards.std(1, keepdim=True) + 1e-4)
            return -(advantages * policy.gather(1, completions)).mean()

        self._llama.backward(inputs, loss)

    def score(self) -> float:
        inputs, _ = held_out(self._task)
        return float(self._policy(self._llama.logits(inputs)).gather(1, self._answers(inputs)).exp().mean())

    def held_out_loss(self) -> float:
        return 1 - self.score()


class NewHead(TorchLearner):
    """Trains only a new classifier head, on the features of a frozen model."""

    def create_model(self) -> nn.Module:
        head = nn.Linear(NUM_FEATURES, NUM_CLASSES)
        nn.init.normal_(head.weight, std=self._task.initial_std)
        return nn.ModuleDict({"classifier": head})

    def batch_loss(self, inputs: Tensor, targets: Tensor) -> Tensor:
        return functional.cross_entropy(self.model.classifier(inputs), targets)
