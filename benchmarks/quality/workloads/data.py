"""The examples of a task, and their division into batches."""

import random
import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cache

import torch
import transformers
from torch import Tensor

from workloads.tasks import Task
from workloads.text import SEQUENCE_LENGTH, dictionary, sequences, shuffled

Examples = tuple[Tensor, Tensor]  # inputs and targets

LONG_CONTEXT = 128
NUM_CLASSES, NUM_FEATURES = 100, 128
TOPICS = ["Bot.", "Chem.", "Med.", "Anat.", "Law", "Naut.", "Mus.", "Arch.", "Min.", "Mil."]
_NUM_LONG_HELD_OUT = 512
_NUM_FEATURE_ROWS = 80_000  # Half of them are held out.
_CLASS_SPREAD, _FEATURE_SCALE = 0.4, 0.35
_NUM_DEFINITIONS, _NUM_HELD_OUT_DEFINITIONS = 2000, 400
_NUM_SUCCESSORS = 8
_NUM_CHAINS, _NUM_HELD_OUT_CHAINS = 30_000, 2000


def dataset(task: Task) -> list[Examples]:
    """Return the training and held-out examples."""
    if task.hub_model:
        return _definitions(task.hub_model, predicts_topics=task.post_training == "hub_classifier")
    if task.text == "features":
        return _features()
    return [(part[:, :-1], part[:, 1:]) for part in sequences(task.text, task.vocab_size)]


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
    rows = shuffled(len(inputs), 0)[: task.num_held_out]
    return inputs[rows], targets[rows]


def batches(task: Task, seed: int, shards: Sequence[int], num_shards: int) -> Iterator[Examples]:
    """Return one batch of each given shard per step, so that all methods train on the same examples at each step."""
    if task.other_text:
        streams = [batches(_of_shard(task, shard), seed, [shard], num_shards) for shard in shards]
        return map(_joined, zip(*streams, strict=True))
    inputs, targets = dataset(task)[0]
    size = num_shards * task.batch_size
    steps = shuffled(len(inputs), seed).unfold(0, size, size)[: task.num_steps]
    rows = steps.unflatten(1, (num_shards, -1))[:, list(shards)].flatten(1)
    return zip(inputs[rows], targets[rows], strict=True)


@cache
def chains(vocab_size: int) -> list[Examples]:
    """Return training and held-out examples of a Markov chain, in which each token has one of a few successors."""
    generator = torch.Generator().manual_seed(0)
    successors = torch.randint(vocab_size, (vocab_size, _NUM_SUCCESSORS), generator=generator)
    tokens = torch.randint(vocab_size, (_NUM_CHAINS, SEQUENCE_LENGTH + 1), generator=generator)
    for at in range(SEQUENCE_LENGTH):
        choices = torch.randint(_NUM_SUCCESSORS, (_NUM_CHAINS,), generator=generator)
        tokens[:, at + 1] = successors[tokens[:, at], choices]
    return [(rows[:, :-1], rows[:, 1:]) for rows in (tokens[_NUM_HELD_OUT_CHAINS:], tokens[:_NUM_HELD_OUT_CHAINS])]


@cache
def long_sequences(task: Task) -> list[Examples]:
    """Return the training and held-out examples of a BPE task, with consecutive ones joined to ``LONG_CONTEXT``."""

    def joined(rows: Tensor) -> Tensor:
        return rows.flatten().unfold(0, LONG_CONTEXT, LONG_CONTEXT)

    training, evaluation = dataset(task)
    return [tuple(map(joined, training)), tuple(joined(part)[:_NUM_LONG_HELD_OUT] for part in evaluation)]


@cache
def _features() -> list[Examples]:
    """Return training and held-out examples that stand for a frozen model's output. Each class is a noisy point."""
    generator = torch.Generator().manual_seed(0)
    centers = _CLASS_SPREAD * torch.randn(NUM_CLASSES, NUM_FEATURES, generator=generator)
    labels = torch.randint(NUM_CLASSES, (_NUM_FEATURE_ROWS,), generator=generator)
    features = _FEATURE_SCALE * (centers[labels] + torch.randn(len(labels), NUM_FEATURES, generator=generator))
    return list(zip(features.chunk(2), labels.chunk(2), strict=True))


@cache
def _definitions(hub_model: str, *, predicts_topics: bool) -> list[Examples]:
    """Return training and held-out definitions from the dictionary. The targets are their subjects, or their tokens."""
    text = " ".join(dictionary().decode("ascii", "ignore").split())
    labels = "|".join(map(re.escape, TOPICS))
    found = random.Random(0).sample(re.findall(rf"\(({labels})\) ([^()]{{130}})", text), _NUM_DEFINITIONS)
    tokenizer = transformers.AutoTokenizer.from_pretrained(hub_model)
    texts = [body if predicts_topics else f"({topic}) {body}" for topic, body in found]
    ids = tokenizer(texts, max_length=20, truncation=True, padding="max_length", return_tensors="pt").input_ids
    targets = torch.tensor([TOPICS.index(topic) for topic, _ in found]) if predicts_topics else ids
    sizes = [_NUM_DEFINITIONS - _NUM_HELD_OUT_DEFINITIONS, _NUM_HELD_OUT_DEFINITIONS]
    return list(zip(ids.split(sizes), targets.split(sizes), strict=True))
