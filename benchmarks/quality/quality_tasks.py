"""Models, datasets and the inner training step of the quality benchmark (see quality.py).

The text is a dictionary of English (Debian's dict-gcide) or the sources of PyTorch, in BPE tokens or in characters.
Training follows the Trainer's defaults (AdamW, gradient norm clipped to 1, linear decay, and no weight decay unless the
task sets it), with a 5 % warm-up and no dropout.
"""

from __future__ import annotations

import copy
import gzip
import os
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path

import torch
import transformers
from small_llama import SmallLlama
from tokenizers import ByteLevelBPETokenizer
from torch import Tensor, nn

from hf_diloco.algorithm.clipping import CombinedClipping
from hf_diloco.algorithm.codec import digest
from hf_diloco.core.fragments import Fragment
from hf_diloco.learner.momentum import MomentumScaling
from hf_diloco.protocol.schedule import Schedule, StepSpec

SEQUENCE_LENGTH = 32
DICTIONARY = Path("/usr/share/dictd/gcide.dict.dz")
CACHE = Path(__file__).parents[2] / "build" / "quality"  # tokenized text and pre-trained models
_NUM_CHARACTERS = 128
_NUM_BPE_CHUNKS = {"english": 9500, "torch": 1000, "more_torch": 5000}  # enough for one pass of the longest run
_NUM_HELD_OUT = 40_000  # sequences of a corpus
NUM_CLASSES, NUM_FEATURES = 100, 128
_CLASS_SPREAD, _FEATURE_SCALE = 0.4, 0.35
_CHUNK = 2048  # characters; a chunk is either trained on or held out

Examples = tuple[Tensor, Tensor]  # inputs and targets


@dataclass(frozen=True, kw_only=True)
class Task:
    """A model and its training budget."""

    num_steps: int
    first_lr: float  # where the learning rate search starts
    text: str = "english"  # or "torch" for PyTorch's sources, or a pattern of files among them
    batch_size: int = 4  # sequences per learner and step
    num_held_out: int = 2048  # sequences
    llama: tuple[int, int, int] = (2, 64, 192)  # layers, hidden size and MLP size
    vocab_size: int = _NUM_CHARACTERS  # a larger one is that of a BPE tokenizer
    is_tied: bool = False  # the embeddings and the head
    initial_std: float = 0.02
    lora_rank: int = 8
    num_experts: int = 1  # with more, the model is a Mixtral that routes each token to two
    weight_decay: float = 0.0
    muon: bool = False  # for the matrices of the layers
    post_training: str | None = None  # a method in post_training.py
    base: str = "base"  # the task whose model is post-trained
    other_text: str | None = None  # of every second learner, and of half of the held-out examples


_SHORT = Task(text="torch", num_steps=500, first_lr=2e-3)
_ENGLISH = Task(num_steps=3000, weight_decay=0.1, num_held_out=4096, first_lr=4e-3)
_TUNING = Task(num_steps=200, num_held_out=512, first_lr=1e-3)
_BPE = replace(_ENGLISH, vocab_size=4096, is_tied=True, llama=(2, 32, 96), num_held_out=2048, first_lr=8e-3)
_SHORT_BPE = replace(_BPE, num_steps=1000, first_lr=32e-3)
_SMALL_BPE = replace(_ENGLISH, vocab_size=1024, num_held_out=2048)
# A Llama of width 2,048 starts at a standard deviation of 0.02. With this factor, a width of 64 has the same activations.
# Its weights turn as fast as the wide model's if the rate is also multiplied by it, and the weight decay is divided.
WIDTH_SCALE = (2048 / 64) ** 0.5
_SCALED = replace(_SMALL_BPE, initial_std=0.02 * WIDTH_SCALE, weight_decay=0.1 / WIDTH_SCALE)
TASKS = {
    "scaled": _SCALED,
    "scaled_muon": replace(_SCALED, muon=True),
    "width_128": replace(_SMALL_BPE, llama=(2, 128, 320)),
    "tied": _BPE,
    "untied": replace(_BPE, is_tied=False),
    "bpe": _SHORT_BPE,
    "code": replace(_BPE, text="more_torch", vocab_size=2048),
    "bpe_muon": replace(_SHORT_BPE, muon=True, first_lr=16e-3),
    "large_batch": replace(_SHORT_BPE, batch_size=32),
    "experts": replace(_SHORT_BPE, llama=(2, 32, 32), num_experts=16),
    "sites": replace(_SHORT_BPE, other_text="torch"),
    # With four learners, these train on 20 tokens for each parameter outside the embeddings.
    "size_10k": replace(_BPE, llama=(1, 32, 64), num_steps=400),
    "size_27k": replace(_BPE, num_steps=1050),
    "size_107k": replace(_BPE, llama=(2, 64, 192), num_steps=4170),
    "bpe_sft": replace(
        _BPE, post_training="sft", base="tied", text="torch", num_steps=200, weight_decay=0.0, num_held_out=512
    ),
    "short": _SHORT,
    "medium": replace(_SHORT, num_steps=1000),
    "llama-0.1m": replace(_SHORT, text="nn/**/*.py"),
    "english": _ENGLISH,
    "adamw": replace(_ENGLISH, num_steps=1000),
    "muon": replace(_ENGLISH, num_steps=1000, muon=True, first_lr=8e-3),
    "base": replace(_ENGLISH, batch_size=16),
    "sft": replace(_TUNING, post_training="sft", text="torch", first_lr=4e-3),
    "lora": replace(_TUNING, post_training="lora", text="torch", first_lr=16e-3),
    "dpo": replace(_TUNING, post_training="dpo"),
    "lora_dpo": replace(_TUNING, post_training="lora_dpo", first_lr=4e-3),
    "lora_2_dpo": replace(_TUNING, post_training="lora_dpo", lora_rank=2, first_lr=8e-3),
    "grpo": replace(_TUNING, post_training="grpo"),
    "head": Task(text="features", num_steps=300, batch_size=32, num_held_out=4096, first_lr=0.01),
    "reward": replace(_TUNING, post_training="reward"),
}


def build_model(task: Task, seed: int) -> nn.Module:
    """Return the initial model, which depends only on the seed."""
    if task.post_training:
        return copy.deepcopy(_trained_model(TASKS[task.base]))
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


def base_digest(task: Task) -> str | None:
    """Identify the model that a task post-trains. Each checkout trains its own, and processors round differently."""
    if not task.post_training:
        return None
    return digest(nn.utils.parameters_to_vector(_trained_model(TASKS[task.base]).parameters()).detach())


@cache
def _trained_model(task: Task) -> nn.Module:
    def train() -> Tensor:
        learner = Learner(task, batches(task, 0, [0], 1), seed=0, lr=task.first_lr)
        learner.train_alone()
        return nn.utils.parameters_to_vector(learner.model.parameters()).detach()

    model = build_model(task, 0)
    recipe = task.text, task.vocab_size, task.is_tied, *task.llama, task.num_steps, task.batch_size, task.first_lr
    nn.utils.vector_to_parameters(_stored("-".join(map(str, recipe)), train), model.parameters())
    return model


@cache
def _shuffled(length: int, seed: int) -> Tensor:
    return torch.randperm(length, generator=torch.Generator().manual_seed(seed))


@cache
def _library_sequences(pattern: str) -> tuple[Tensor, Tensor]:
    """Return training and held-out sequences from some source files of PyTorch, whose version is pinned."""
    paths = sorted(Path(torch.__file__).parent.glob(pattern))
    text = " ".join(word for path in paths for word in path.read_text("ascii", errors="ignore").split())
    chunks = [text[start : start + _CHUNK] for start in (_CHUNK * _shuffled(len(text) // _CHUNK, 0)[:1500])]
    windows = [torch.tensor(list(chunk.encode())).unfold(0, SEQUENCE_LENGTH + 1, SEQUENCE_LENGTH) for chunk in chunks]
    return torch.cat(windows[len(windows) // 5 :]), torch.cat(windows[: len(windows) // 5])


@cache
def _corpus_chunks(name: str) -> Tensor:
    """Return the dictionary or the sources of PyTorch as shuffled rows of characters."""
    if name in ("torch", "more_torch"):
        paths = sorted(Path(torch.__file__).parent.glob("**/*.py"))
        text = " ".join(path.read_text("ascii", errors="ignore") for path in paths).encode()
    elif DICTIONARY.exists():
        text = gzip.decompress(DICTIONARY.read_bytes())
    else:
        raise SystemExit(f"{DICTIONARY} is missing. Install it with `apt-get install dict-gcide`.")
    tokens = torch.frombuffer(bytearray(b" ".join(text.split())), dtype=torch.uint8).clamp(max=_NUM_CHARACTERS - 1)
    chunks = tokens.unfold(0, _CHUNK + 1, _CHUNK + 1)
    return chunks[_shuffled(len(chunks), 0)]


def _texts(name: str, num_chunks: int) -> list[str]:
    return [chunk.numpy().tobytes().decode() for chunk in _corpus_chunks(name)[:num_chunks]]


def _bpe_tokens(name: str, vocab_size: int) -> Tensor:
    """Encode a corpus with a tokenizer that has seen both, so that each corpus leaves some tokens rare."""
    tokenizer = ByteLevelBPETokenizer()
    sample = _texts("english", 800) + _texts("torch", 200)
    tokenizer.train_from_iterator(sample, vocab_size=vocab_size, show_progress=False)
    encode_word = cache(lambda word: tokenizer.encode(f" {word}").ids)
    words = " ".join(_texts(name, _NUM_BPE_CHUNKS[name])).split()
    return torch.tensor([token for word in words for token in encode_word(word)], dtype=torch.int32)


def _stored(name: str, compute: Callable[[], Tensor]) -> Tensor:
    """Return a tensor that is computed only once in a checkout."""
    path = CACHE / f"{name}.pt"
    if not path.exists():
        CACHE.mkdir(parents=True, exist_ok=True)
        unfinished = path.with_suffix(f".{os.getpid()}")
        torch.save(compute(), unfinished)
        unfinished.replace(path)
    return torch.load(path)


@cache
def _corpus_sequences(name: str, vocab_size: int) -> tuple[Tensor, Tensor]:
    """Return the training and held-out sequences of a corpus."""
    if vocab_size == _NUM_CHARACTERS:
        chunks, num_held_out = _corpus_chunks(name), _NUM_HELD_OUT
    else:
        chunks = _stored(f"{name}-{vocab_size}", partial(_bpe_tokens, name, vocab_size))[None]
        num_held_out = _NUM_HELD_OUT // 8
    rows = chunks.unfold(1, SEQUENCE_LENGTH + 1, SEQUENCE_LENGTH).flatten(0, 1).long()
    return rows[num_held_out:], rows[:num_held_out]


@cache
def _features() -> list[Examples]:
    """Return training and held-out examples that stand for a frozen model's output. Each class is a noisy point."""
    generator = torch.Generator().manual_seed(0)
    centers = _CLASS_SPREAD * torch.randn(NUM_CLASSES, NUM_FEATURES, generator=generator)
    labels = torch.randint(NUM_CLASSES, (2 * _NUM_HELD_OUT,), generator=generator)
    features = _FEATURE_SCALE * (centers[labels] + torch.randn(len(labels), NUM_FEATURES, generator=generator))
    return list(zip(features.chunk(2), labels.chunk(2), strict=True))


def dataset(task: Task) -> list[Examples]:
    """Return the training and held-out examples."""
    if task.text == "features":
        return _features()
    is_library = task.text.endswith(".py")
    parts = _library_sequences(task.text) if is_library else _corpus_sequences(task.text, task.vocab_size)
    return [(part[:, :-1], part[:, 1:]) for part in parts]


def _of_shard(task: Task, shard: int) -> Task:
    return replace(task, text=task.other_text if shard % 2 else task.text, other_text=None)


def _joined(parts: Sequence[Examples]) -> Examples:
    inputs, targets = zip(*parts, strict=True)
    return torch.cat(inputs), torch.cat(targets)


def held_out(task: Task) -> Examples:
    """Return the examples that a task is evaluated on."""
    if task.other_text:
        return _joined([held_out(_of_shard(task, shard)) for shard in (0, 1)])
    inputs, targets = dataset(task)[1]
    rows = _shuffled(len(inputs), 0)[: task.num_held_out]
    return inputs[rows], targets[rows]


def batches(task: Task, seed: int, shards: Sequence[int], num_shards: int) -> Iterator[Examples]:
    """Return one batch of each given shard per step, so that all methods train on the same examples at each step."""
    if task.other_text:
        streams = [batches(_of_shard(task, shard), seed, [shard], num_shards) for shard in shards]
        return map(_joined, zip(*streams, strict=True))
    inputs, targets = dataset(task)[0]
    size = num_shards * task.batch_size
    steps = _shuffled(len(inputs), seed).unfold(0, size, size)[: task.num_steps]
    rows = steps.unflatten(1, (num_shards, -1))[:, list(shards)].flatten(1)
    return zip(inputs[rows], targets[rows], strict=True)


class Float32Muon(torch.optim.Optimizer):
    """Muon as in ``torch.optim.Muon(adjust_lr_fn="match_rms_adamw")``, for matrices of one shape or its transpose.

    PyTorch's implementation multiplies in bf16, which is very slow on CPUs without bf16 instructions.
    """

    def __init__(self, parameters: Sequence[Tensor], weight_decay: float) -> None:
        super().__init__(parameters, {"lr": 0.0, "momentum": 0.95, "weight_decay": weight_decay})

    @torch.no_grad()
    def step(self) -> None:
        (group,) = self.param_groups
        weights = group["params"]
        gradients = torch.stack([_wide(weight.grad) for weight in weights])
        momentum = self.state[weights[0]].setdefault("momentum", torch.zeros_like(gradients))
        momentum.lerp_(gradients, 1 - group["momentum"])
        updates = gradients.lerp_(momentum, group["momentum"])
        updates /= updates.norm(dim=(1, 2), keepdim=True).clamp(min=1e-7)
        for _ in range(5):
            gram = updates @ updates.mT
            updates = updates.baddbmm(gram.baddbmm(gram, gram, beta=-4.775, alpha=2.0315), updates, beta=3.4445)
        for weight, update in zip(weights, updates, strict=True):
            weight.mul_(1 - group["lr"] * group["weight_decay"])
            _wide(weight).sub_(update, alpha=group["lr"] * 0.2 * max(weight.shape) ** 0.5)


def _wide(matrix: Tensor) -> Tensor:
    return matrix.T if matrix.shape[0] > matrix.shape[1] else matrix


def _muon_optimizers(weights: dict[str, Tensor], weight_decay: float) -> list[torch.optim.Optimizer]:
    by_shape, others = defaultdict(list), []
    for name, weight in weights.items():
        is_hidden = weight.dim() == 2 and ".layers." in name
        (by_shape[_wide(weight).shape] if is_hidden else others).append(weight)
    muons = [Float32Muon(matrices, weight_decay) for matrices in by_shape.values()]
    return [*muons, torch.optim.AdamW(others, weight_decay=weight_decay, fused=True)]


class Learner:
    """A model with its optimizer and data. Implements :class:`hf_diloco.simulate.virtual_run.Model`."""

    schedule = Schedule()  # a run replaces it before each step
    step_spec = StepSpec(is_scalable=True)
    max_gradient_norm = 1.0

    def __init__(self, task: Task, data: Iterator[Examples], *, seed: int, lr: float, muon: bool = False) -> None:
        self.model = build_model(task, seed)
        self.weights = dict(self.model.named_parameters())  # the trainable ones
        self.uses_muon = muon
        self.num_tokens = 0
        self._task = task
        self._data = data
        self._peak_lr = self._lr = lr
        self._llama = SmallLlama(self.model)
        self._clipping = CombinedClipping()
        # Without these, the C implementation of AdamW trains the whole model.
        self._optimizers = _muon_optimizers(self.weights, task.weight_decay) if muon else []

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
        total = self._task.num_steps
        factor = min(1.0, (global_step + 1) / (0.05 * total), (total - global_step) / (0.95 * total))
        self._lr = self._peak_lr * factor * self.schedule.rate_factor

    def end_step(self) -> int:
        inputs, targets = next(self._data)
        self.backward(inputs, targets)
        self._weigh_batch(len(inputs))
        weight_decay = self._task.weight_decay * self.schedule.decay_factor
        if self._optimizers:
            norm = nn.utils.clip_grad_norm_(self.weights.values(), 1.0, foreach=True)
            torch._foreach_mul_([weight.grad for weight in self.weights.values()], self._clipping_correction(norm))
            for optimizer in self._optimizers:
                optimizer.param_groups[0].update(lr=self._lr, weight_decay=weight_decay)
                momentum = MomentumScaling(optimizer)
                momentum.scale(self.schedule.momentum_power)
                optimizer.step()
                momentum.restore()
        else:
            correction = self._clipping_correction(self._llama.flat.grad.norm())
            betas = 0.9**self.schedule.momentum_power, 0.999
            self._llama.optimizer.param_groups[0].update(lr=self._lr, weight_decay=weight_decay, betas=betas)
            self._llama.optimizer.step(correction)
        self.num_tokens += inputs.numel()
        return inputs.numel()

    def _weigh_batch(self, num_examples: int) -> None:
        """Give an example the same weight in the short and the long steps of a divided recipe, as Trainer then does."""
        if self.schedule.batch_share < 1:
            factor = num_examples / self.schedule.mean_part(self.step_spec.num_examples)
            torch._foreach_mul_([weight.grad for weight in self.weights.values()], factor)

    def _clipping_correction(self, norm: Tensor) -> float:
        num_learners = self.schedule.num_clipped_together
        if not self._clipping.begin_step(num_learners):
            return 1.0
        return float(self._clipping.correction(norm, 1.0, num_learners, keeps_norm=self.schedule.keeps_gradient_norm))

    def backward(self, inputs: Tensor, targets: Tensor) -> None:
        """Overwrite the gradients of the trainable weights."""
        self._llama.loss(inputs, targets, backward=True)

    def held_out_loss(self) -> float:
        return self._llama.loss(*held_out(self._task))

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
