"""A small Llama with its optimizer and data, which trains alone or as a learner of a virtual run."""

import copy
import math
from collections.abc import Iterator
from functools import cache

import torch
import transformers
from torch import Tensor, nn

from hf_diloco.algorithm.clipping import CombinedClipping
from hf_diloco.core.fragments import Fragment
from hf_diloco.learner.optimizer.momentum import MomentumScaling
from hf_diloco.learner.optimizer.second_beta import RaisedBeta
from hf_diloco.protocol.schedule import Schedule, StepSpec
from workloads.data import Examples, batches, held_out
from workloads.muon import muon_optimizers
from workloads.small_llama import SmallLlama
from workloads.tasks import BASE_RATE, TASKS, Task
from workloads.text import stored

_MIN_MEAN_RATE = 1e-12  # A learner reports a rate of 0 as this.


def build_model(task: Task, seed: int) -> nn.Module:
    """Return the initial model, which depends only on the seed."""
    if task.post_training:
        return copy.deepcopy(_trained_model(TASKS["base"]))
    torch.manual_seed(seed)
    num_layers, hidden_size, mlp_size = task.llama
    settings = {
        "vocab_size": task.vocab_size,
        "tie_word_embeddings": task.is_tied,
        "hidden_size": hidden_size,
        "intermediate_size": mlp_size,
        "num_hidden_layers": num_layers,
        "num_attention_heads": hidden_size // 32,
        "num_key_value_heads": hidden_size // 32,
        "initializer_range": task.initial_std,
        "rms_norm_eps": 1e-6,
        "rope_parameters": {"rope_type": "default", "rope_theta": 10_000.0},
        "use_cache": False,
    }
    if task.num_experts == 1:
        return transformers.LlamaForCausalLM(transformers.LlamaConfig(**settings))
    return transformers.MixtralForCausalLM(transformers.MixtralConfig(num_local_experts=task.num_experts, **settings))


@cache
def _trained_model(task: Task) -> nn.Module:
    def train() -> Tensor:
        learner = Learner(task, batches(task, 0, [0], 1), seed=0, lr=BASE_RATE)
        learner.train_alone()
        return nn.utils.parameters_to_vector(learner.model.parameters()).detach()

    model = build_model(task, 0)
    recipe = task.text, task.vocab_size, task.is_tied, *task.llama, task.num_steps, task.batch_size, BASE_RATE
    nn.utils.vector_to_parameters(stored("-".join(map(str, recipe)), train), model.parameters())
    return model


def rate_share(task: Task, step: int) -> float:
    """Return the learning rate of a step as a share of the peak."""
    warmup_steps = max(task.warmup_share * task.num_steps, 1)
    share = min(1.0, (task.num_steps - step) / (task.num_steps - warmup_steps))
    if task.cosine_floor is not None:
        share = task.cosine_floor + (1 - task.cosine_floor) * (1 - math.cos(math.pi * max(share, 0))) / 2
    return min((step + 1) / warmup_steps, share)


class Learner:
    """A model with its optimizer and data. Implements :class:`hf_diloco.tools.simulate.virtual_learner.Model`."""

    schedule = Schedule()  # a run replaces it before each step
    step_spec = StepSpec(is_scalable=True)
    max_gradient_norm = 1.0
    num_rows_per_example = 1

    def __init__(self, task: Task, data: Iterator[Examples], *, seed: int, lr: float) -> None:
        self.uses_muon = task.muon
        self.is_untrained = task.post_training is None
        self.num_tokens = 0
        self._task = task
        self._data = data
        self._peak_lr = self._lr = lr
        self._clipping = CombinedClipping()
        self._build(seed)

    def _build(self, seed: int) -> None:
        """Create the model, its trainable ``weights`` and its optimizers."""
        self.model = build_model(self._task, seed)
        self.weights = dict(self.model.named_parameters())
        self._llama = SmallLlama(self.model)
        self._llama.optimizer.param_groups[0]["betas"] = 0.9, self._task.beta2
        # Without these, the C implementation of AdamW trains the whole model.
        self._optimizers = muon_optimizers(self.weights, self._task.weight_decay) if self.uses_muon else []

    @property
    def shapes(self) -> dict[str, tuple[int, ...]]:
        return {name: tuple(weight.shape) for name, weight in self.weights.items()}

    @property
    def optimizers(self) -> list[torch.optim.Optimizer]:
        return self._optimizers or [self._llama.optimizer]

    def train_alone(self) -> None:
        for step in range(self._task.num_steps):
            self.begin_step(step)
            self.end_step()

    def begin_step(self, global_step: int) -> None:
        share = rate_share(self._task, global_step)
        self.mean_rate = max(share, _MIN_MEAN_RATE)
        self._lr = self._peak_lr * share * self.schedule.rate_factor

    def end_step(self) -> int:
        inputs, targets = next(self._data)
        self.backward(inputs, targets)
        self._weigh_batch(len(inputs) // self.num_rows_per_example)
        if self._optimizers:
            norm = nn.utils.clip_grad_norm_(self.weights.values(), 1.0, foreach=True)
            torch._foreach_mul_([weight.grad for weight in self.weights.values()], self._clipping_correction(norm))
            for optimizer in self._optimizers:
                self._step(optimizer)
        else:
            self._step(self._llama.optimizer, self._clipping_correction(self._llama.flat.grad.norm()))
        self.num_tokens += inputs.numel()
        return inputs.numel()

    def _step(self, optimizer: torch.optim.Optimizer, *arguments: float) -> None:
        weight_decay = self._task.weight_decay * self.schedule.decay_factor
        optimizer.param_groups[0].update(lr=self._lr, weight_decay=weight_decay)
        momentum, second_beta = MomentumScaling(optimizer), RaisedBeta(optimizer)
        momentum.scale(self.schedule.momentum_power)
        second_beta.apply(self.schedule.memory_factor)
        optimizer.step(*arguments)
        second_beta.restore()
        momentum.restore()

    def _weigh_batch(self, num_examples: int) -> None:
        """Give an example the same weight in the short and the long steps of a divided recipe, as Trainer then does."""
        if self.schedule.batch_share < 1:
            factor = num_examples / self.schedule.mean_part(self.step_spec.num_examples)
            torch._foreach_mul_([weight.grad for weight in self.weights.values()], factor)

    def _clipping_correction(self, norm: Tensor) -> float:
        num_learners = self.schedule.num_clipped_together
        if not self._clipping.begin_step(num_learners):
            return 1.0
        return float(self._clipping.correction(norm, 1.0, num_learners))

    def backward(self, inputs: Tensor, targets: Tensor) -> None:
        """Overwrite the gradients of the trainable weights."""
        self._llama.loss(inputs, targets, backward=True)

    def held_out_loss(self) -> float:
        return self._llama.loss(*held_out(self._task))

    def score(self) -> float | None:
        """Return the held-out measure of a post-training method."""
        return None

    def pretraining_loss(self) -> float | None:
        """Return the held-out loss on the text that a post-trained model was pre-trained on, if that is known."""
        return None

    def forget(self) -> None:
        self._clipping = CombinedClipping()
        for optimizer in self.optimizers:
            optimizer.state.clear()

    def _views(self, fragment: Fragment) -> list[Tensor]:
        return [self.weights[part.name].data[part.first_row : part.last_row].view(-1) for part in fragment.slices]

    def read(self, fragment: Fragment) -> Tensor:
        return torch.cat(self._views(fragment))

    def add_(self, fragment: Fragment, correction: Tensor) -> None:
        for view, part in zip(self._views(fragment), fragment.slices, strict=True):
            view.add_(correction[part.offset : part.offset + len(view)])

    def write_(self, fragment: Fragment, value: Tensor) -> None:
        for view, part in zip(self._views(fragment), fragment.slices, strict=True):
            view.copy_(value[part.offset : part.offset + len(view)])


class TorchLearner(Learner):
    """Trains any model with PyTorch instead of the C implementation, also without dropout."""

    def create_model(self) -> nn.Module:
        raise NotImplementedError

    def batch_loss(self, inputs: Tensor, targets: Tensor) -> Tensor:
        raise NotImplementedError

    def _build(self, seed: int) -> None:
        torch.manual_seed(seed)
        self.model = self.create_model().eval()
        self.weights = {name: weight for name, weight in self.model.named_parameters() if weight.requires_grad}
        self._optimizers = [torch.optim.AdamW(self.weights.values(), betas=(0.9, self._task.beta2), fused=True)]

    def backward(self, inputs: Tensor, targets: Tensor) -> None:
        self._optimizers[0].zero_grad()
        self.batch_loss(inputs, targets).backward()

    @torch.no_grad()
    def held_out_loss(self) -> float:
        return float(self.batch_loss(*held_out(self._task)))
