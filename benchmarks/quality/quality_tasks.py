"""Models, datasets and the inner training step of the quality benchmark (see quality.py).

All text comes from the source files of Python's standard library, so no dataset is downloaded. Training follows the
Trainer's defaults (AdamW without weight decay, gradient norm clipped to 1, linear decay), with a 5 % warm-up and no
dropout.
"""

from __future__ import annotations

import copy
import sysconfig
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import torch
import transformers
from torch import Tensor, nn
from torch.nn import functional

from hf_diloco.core.fragments import Fragment
from hf_diloco.learner.warm_up import warm_up

SEQUENCE_LENGTH = 32
GPT2, MINILM = "distilbert/distilgpt2", "sentence-transformers/all-MiniLM-L6-v2"
PACKAGES = ("asyncio", "email", "http", "importlib", "logging", "multiprocessing", "unittest", "xml")  # the classes
_CHUNK = 2048  # characters; a chunk is either trained on or held out

Examples = tuple[Tensor, Tensor]  # inputs and targets


@dataclass(frozen=True, kw_only=True)
class Task:
    """A model and its training budget."""

    num_steps: int
    batch_size: int  # sequences per learner and step
    num_held_out: int  # sequences
    first_lr: float  # where the learning rate search starts
    llama: tuple[int, int, int] | None = None  # layers, hidden size and MLP size of a randomly initialized Llama
    pretrained: str | None = None
    lora_rank: int = 0
    base: str | None = None  # the task whose trained model this one fine-tunes
    files: str = "*.py"  # of the standard library
    classifies: bool = False  # predict which of PACKAGES a snippet comes from, instead of the next token


TASKS = {
    "llama-0.1m": Task(llama=(2, 64, 192), num_steps=500, batch_size=4, num_held_out=2048, first_lr=2e-3),
    "large-batch": Task(llama=(2, 64, 192), num_steps=500, batch_size=32, num_held_out=2048, first_lr=4e-3),
    "prose": Task(
        llama=(2, 64, 192),
        base="llama-0.1m",
        files="pydoc_data/topics.py",  # the language reference, in English
        num_steps=500,
        batch_size=4,
        num_held_out=2048,
        first_lr=4e-3,
    ),
    "llama-1m": Task(llama=(2, 192, 512), num_steps=1500, batch_size=2, num_held_out=2048, first_lr=1e-3),
    "llama-5m": Task(llama=(3, 384, 1024), num_steps=600, batch_size=2, num_held_out=512, first_lr=5e-4),
    "fine-tuning": Task(pretrained=GPT2, num_steps=32, batch_size=2, num_held_out=96, first_lr=2e-4),
    "lora": Task(pretrained=GPT2, lora_rank=8, num_steps=48, batch_size=2, num_held_out=96, first_lr=4e-3),
    "classifier": Task(pretrained=MINILM, classifies=True, num_steps=64, batch_size=8, num_held_out=512, first_lr=2e-4),
    "llama-classifier": Task(
        base="llama-0.1m", classifies=True, num_steps=500, batch_size=4, num_held_out=2048, first_lr=1e-3
    ),
}


def build_model(task: Task, seed: int) -> nn.Module:
    """Return the initial model, which depends only on the seed."""
    base = copy.deepcopy(_trained_model(TASKS[task.base])) if task.base else None
    torch.manual_seed(seed)
    if base and task.classifies:
        base.config.update({"num_labels": len(PACKAGES), "pad_token_id": 0})
        classifier = transformers.LlamaForSequenceClassification(base.config)
        classifier.model = base.model
        return classifier
    if base:
        return base
    if task.llama:
        num_layers, hidden_size, mlp_size = task.llama
        config = transformers.LlamaConfig(
            vocab_size=128,
            hidden_size=hidden_size,
            intermediate_size=mlp_size,
            num_hidden_layers=num_layers,
            num_attention_heads=hidden_size // 32,
            use_cache=False,
        )
        return transformers.LlamaForCausalLM(config)
    if task.pretrained == MINILM:
        return transformers.AutoModelForSequenceClassification.from_pretrained(MINILM, num_labels=len(PACKAGES))
    model = transformers.AutoModelForCausalLM.from_pretrained(task.pretrained, use_cache=False)
    if not task.lora_rank:
        return model
    import peft

    lora = peft.LoraConfig(r=task.lora_rank, target_modules="all-linear", fan_in_fan_out=True)
    return peft.get_peft_model(model, lora).eval()


@cache
def _trained_model(task: Task) -> nn.Module:
    learner = Learner(task, batches(task, 0, range(8), 8), seed=0, lr=task.first_lr, muon=None, compiled=False)
    learner.train_alone()
    return learner.model


def _shuffled(length: int, seed: int) -> Tensor:
    return torch.randperm(length, generator=torch.Generator().manual_seed(seed))


def _sequences(pattern: str, pretrained: str | None, num_chunks: int) -> tuple[Tensor, Tensor]:
    """Return training and held-out token sequences. Without a pretrained tokenizer, each character is a token."""
    paths = sorted(Path(sysconfig.get_path("stdlib")).glob(pattern))
    text = " ".join(word for path in paths for word in path.read_text("ascii", errors="ignore").split())
    chunks = [text[start : start + _CHUNK] for start in (_CHUNK * _shuffled(len(text) // _CHUNK, 0)[:num_chunks])]
    if pretrained:
        tokens = _tokenizer(pretrained)(chunks, add_special_tokens=False)["input_ids"]
    else:
        tokens = [list(chunk.encode()) for chunk in chunks]
    windows = [torch.tensor(ids).unfold(0, SEQUENCE_LENGTH + 1, SEQUENCE_LENGTH) for ids in tokens]
    return torch.cat(windows[len(windows) // 5 :]), torch.cat(windows[: len(windows) // 5])


@cache
def _tokenizer(pretrained: str) -> transformers.PreTrainedTokenizerBase:
    return transformers.AutoTokenizer.from_pretrained(pretrained)


@cache
def dataset(task: Task) -> list[Examples]:
    """Return the training and held-out examples."""
    pretrained = task.pretrained
    if not task.classifies:
        return [(part[:, :-1], part[:, 1:]) for part in _sequences(task.files, pretrained, 400 if pretrained else 1500)]
    splits = []
    for by_class in zip(*(_sequences(f"{name}/**/*.py", pretrained, 60) for name in PACKAGES), strict=True):
        inputs = torch.cat(by_class)[:, :-1]
        if pretrained:
            inputs[:, 0] = _tokenizer(pretrained).cls_token_id
        splits.append((inputs, torch.cat([torch.full((len(part),), label) for label, part in enumerate(by_class)])))
    return splits


def batches(task: Task, seed: int, shards: Sequence[int], num_shards: int) -> Iterator[Examples]:
    """Yield one batch of each given shard per step, so that all methods train on the same examples at each step."""
    inputs, targets = dataset(task)[0]
    size = num_shards * task.batch_size
    for step in _shuffled(len(inputs), seed).unfold(0, size, size):
        rows = step.view(num_shards, -1)[list(shards)].flatten()
        yield inputs[rows], targets[rows]


@torch.no_grad()
def evaluate(task: Task, model: nn.Module) -> tuple[float, float]:
    """Return the held-out loss and accuracy."""
    inputs, targets = dataset(task)[1]
    losses, hits = [], []
    for rows in _shuffled(len(inputs), 0)[: task.num_held_out].split(16):
        logits, wanted = model(input_ids=inputs[rows]).logits.flatten(0, -2), targets[rows].flatten()
        losses.append(functional.cross_entropy(logits, wanted, reduction="none"))
        hits.append(logits.argmax(1) == wanted)
    return float(torch.cat(losses).mean()), float(torch.cat(hits).float().mean())


def _loss(model: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
    return functional.cross_entropy(model(input_ids=inputs).logits.flatten(0, -2), targets.flatten())


@dataclass(frozen=True)
class Muon:
    """The settings of the inner Muon optimizer."""

    momentum: float = 0.95
    nesterov: bool = True


class Float32Muon(torch.optim.Optimizer):
    """Muon as in ``torch.optim.Muon(weight_decay=0, adjust_lr_fn="match_rms_adamw")``, computed in fp32.

    PyTorch's implementation multiplies in bf16, which is very slow on CPUs without bf16 instructions.
    """

    def __init__(self, parameters: Sequence[Tensor], settings: Muon) -> None:
        super().__init__(parameters, {"lr": 0.0})
        self._settings = settings

    @torch.no_grad()
    def step(self) -> None:
        (group,) = self.param_groups
        for weight in group["params"]:
            momentum = self.state[weight].setdefault("momentum", torch.zeros_like(weight))
            momentum.lerp_(weight.grad, 1 - self._settings.momentum)
            update = weight.grad.lerp(momentum, self._settings.momentum) if self._settings.nesterov else momentum
            is_tall = weight.shape[0] > weight.shape[1]
            update = (update.T if is_tall else update) / update.norm().clamp(min=1e-7)
            for _ in range(5):
                gram = update @ update.T
                update = update.addmm(gram.addmm(gram, gram, beta=-4.775, alpha=2.0315), update, beta=3.4445)
            weight.sub_(update.T if is_tall else update, alpha=group["lr"] * 0.2 * max(weight.shape) ** 0.5)


class Learner:
    """A model with its optimizer and data. Implements :class:`hf_diloco.simulate.virtual_run.Model`."""

    def __init__(
        self, task: Task, data: Iterator[Examples], *, seed: int, lr: float, muon: Muon | None, compiled: bool
    ) -> None:
        self.model = build_model(task, seed)
        self.weights = {name: weight for name, weight in self.model.named_parameters() if weight.requires_grad}
        self.shapes = {name: tuple(weight.shape) for name, weight in self.weights.items()}
        self.num_tokens = 0
        self.keeps_optimizer_state = False  # when it crashes
        self._task = task
        self._data = data
        self._lr = lr
        self._loss = torch.compile(_loss, dynamic=False) if compiled else _loss
        hidden = {name for name, shape in self.shapes.items() if muon and len(shape) == 2 and ".layers." in name}
        others = [weight for name, weight in self.weights.items() if name not in hidden]
        self._optimizers: list[torch.optim.Optimizer] = [torch.optim.AdamW(others, weight_decay=0.0, fused=True)]
        if muon:
            self._optimizers.append(Float32Muon([self.weights[name] for name in sorted(hidden)], muon))

    def train_alone(self) -> None:
        for step in range(self._task.num_steps):
            self.begin_step(step)
            self.end_step()

    def begin_step(self, global_step: int) -> None:
        total = self._task.num_steps
        factor = min(1.0, (global_step + 1) / (0.05 * total), (total - global_step) / (0.95 * total))
        for optimizer in self._optimizers:
            optimizer.param_groups[0]["lr"] = self._lr * factor

    def end_step(self) -> int:
        inputs, targets = next(self._data)
        self._loss(self.model, inputs, targets).backward()
        nn.utils.clip_grad_norm_(self.weights.values(), 1.0, foreach=True)
        for optimizer in self._optimizers:
            optimizer.step()
            optimizer.zero_grad()
        self.num_tokens += inputs.numel()
        return inputs.numel()

    def forget(self) -> None:
        if not self.keeps_optimizer_state:
            for optimizer in self._optimizers:
                optimizer.state.clear()
                warm_up(optimizer)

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
