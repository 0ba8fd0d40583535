"""Dataset fingerprints based on length and sampled examples, used to check that learners load the same data."""

from __future__ import annotations

import copy
import hashlib
import random
from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass
from functools import partial
from itertools import islice
from typing import Any, NamedTuple

import datasets
import numpy as np
import torch

from hf_diloco.data.partition.datasets import unsharded
from hf_diloco.data.readers.read_errors import is_environment_error
from hf_diloco.errors import ConfigError

_NUM_SAMPLES = 32


class Fingerprints(NamedTuple):
    """The fingerprint of a dataset in the current format and in the format used by earlier releases."""

    current: str
    alias: str  # computed with unrounded Python floats, as in earlier builds; empty if equal to `current`
    starts_with_copies: bool = False  # the first two examples of a stream are equal


def table_fingerprint(dataset: Any) -> str:
    """Fingerprint a map-style dataset, ignoring columns that differ between reads, such as augmented images."""
    return table_fingerprints(dataset).current


def table_fingerprints(dataset: Any) -> Fingerprints:
    """Compute the fingerprint of a map-style dataset in both the current and the legacy format."""
    if isinstance(dataset, datasets.Dataset):
        dataset = dataset.with_format(None)
    size = len(dataset)
    indices = sorted({(size - 1) * sample // (_NUM_SAMPLES - 1) for sample in range(_NUM_SAMPLES)})
    first, second = (_digests(_readable(dataset, indices), seed=0) for _ in range(2))
    return _combine(size, {key: digest for key, digest in first.items() if second.get(key) == digest})


def _readable(dataset: Any, indices: list[int]) -> Iterator[Any]:
    """Yield examples by index. One bad example is left for the quarantine; a second one raises."""
    has_failed = False
    for index in indices:
        try:
            yield dataset[index]
        except Exception as error:
            if has_failed or len(indices) == 1 or is_environment_error(error):
                raise
            has_failed = True


def stream_fingerprint(dataset: Any) -> str | None:
    """Fingerprint an iterable dataset by hashing its first examples. Return None if its order is not reproducible.

    Raises:
        ConfigError: The dataset is empty.
    """
    fingerprints = stream_fingerprints(dataset, may_shuffle=False)
    return fingerprints.current if fingerprints else None


def stream_fingerprints(
    dataset: Any, *, is_reproducible: bool = False, may_shuffle: bool = True
) -> Fingerprints | None:
    """Compute the current and legacy fingerprints of an iterable dataset, or None if it is not reproducible.

    The first examples are read twice to find out, unless ``is_reproducible`` is set. With ``may_shuffle``, a stream may
    draw its order from the global generators when a pass starts. One that draws for every example is a random sampler,
    whose learners need no common order.
    """
    if is_one_shot(dataset):
        return None
    is_seeded = isinstance(dataset, datasets.IterableDataset)
    head = _Head(dataset)
    first = _digests(iter(head), 0)
    seed = 0 if is_seeded or (may_shuffle and not head.keeps_drawing) else 1
    second = first if is_reproducible else _digests(iter(_Head(dataset)), seed)
    if not first:
        raise ConfigError("The training stream is empty. Check its data files and any filter(), skip() or take().")
    if first != second:
        return None
    return _combine(dataset.num_shards if is_seeded else 0, first)._replace(starts_with_copies=head.starts_with_copies)


def is_one_shot(iterable: Any) -> bool:
    """Return whether an iterable is or holds an iterator, in which case reading it would consume its items."""
    iterable = unsharded(iterable)
    return any(isinstance(value, Iterator) for value in (iterable, *getattr(iterable, "__dict__", {}).values()))


class _Head:
    """Yields the first examples of a stream, and observes how they come about."""

    def __init__(self, dataset: Any) -> None:
        self.keeps_drawing = False  # the global generators were used for most examples
        self.starts_with_copies = False
        self._dataset = dataset

    def __iter__(self) -> Iterator[Any]:
        if isinstance(self._dataset, datasets.IterableDataset):
            self._dataset.set_epoch(0)
        states: list[bytes] = []
        contents = []
        for example in islice(copy.copy(self._dataset), _NUM_SAMPLES):  # the original may count its epochs in __iter__
            states.append(content_of([hash(random.getstate()), np.random.get_state(), torch.get_rng_state()], True))
            if len(states) <= 2:
                contents.append(content_of(example))
            yield example
        self.keeps_drawing = 2 * len(set(states)) > len(states) > 1
        self.starts_with_copies = len(contents) == 2 and contents[0] == contents[1]


def _digests(examples: Iterator[Any], seed: int) -> dict[tuple[str, bool], bytes]:
    """Return two hashes per column, with rounded and with exact floats, keyed by ``(column_name, is_exact)``."""
    digests: dict[tuple[str, bool], bytes] = {}
    with seeded(seed):
        for example in examples:
            columns = dict(enumerate(example)) if isinstance(example, tuple) else example
            for name, value in columns.items() if isinstance(columns, Mapping) else [("", columns)]:
                for key in ((str(name), False), (str(name), True)):
                    digests[key] = hashlib.blake2b(digests.get(key, b"") + content_of(value, key[1])).digest()
    return digests


def content_of(value: Any, exact: bool = False) -> bytes:
    """Serialize an example for hashing. Floats are rounded unless ``exact`` is set."""
    content = partial(content_of, exact=exact)
    if not exact and (floats := _floats(value)):
        value = np.array(floats, dtype=float)
    if value is None or isinstance(value, str | bytes | int | float):
        return repr(value).encode()
    if isinstance(value, torch.Tensor):
        value = value.detach().cpu().to_dense()
        value = (value.float() if value.is_floating_point() else value).numpy()
    if isinstance(value, np.ndarray):
        if value.dtype.kind == "f":  # the last bits of computed features differ between processors
            return content([f"{number:.3g}" for number in value.ravel()[:: max(value.size // 16, 1)]])
        return content(value.tolist()) if value.dtype.hasobject else value.tobytes()
    if isinstance(value, Mapping):
        return content([value[key] for key in sorted(value, key=str) if key != "path"])
    if isinstance(value, list | tuple):
        return b"[" + b",".join(map(content, value)) + b"]"
    if is_dataclass(value):
        return content([getattr(value, field.name) for field in fields(value)])
    if hasattr(value, "tobytes"):  # images and NumPy scalars
        return bytes(value.tobytes())
    attributes = getattr(value, "__dict__", {}).items()
    return content({name: item for name, item in attributes if _is_plain(item)})


def digest_of(*values: object) -> int:
    """Hash plain values to an integer of 56 bits."""
    return int.from_bytes(hashlib.blake2b(repr(values).encode(), digest_size=7).digest(), "little")


def _floats(value: Any) -> list[Any]:
    """Flatten a float or nested lists of floats into one list. Return an empty list for any other value."""
    if not isinstance(value, list | tuple):
        return [value] if isinstance(value, float | np.floating) else []
    floats = []
    for item in value:
        if not (found := _floats(item)):
            return []
        floats += found
    return floats


def _is_plain(value: Any) -> bool:
    """Return whether a value is a string, number, array or list of these, and can therefore be hashed safely."""
    if isinstance(value, list | tuple):
        return all(map(_is_plain, value))
    return isinstance(value, str | int | float | torch.Tensor | np.ndarray)


def _combine(size: int, digests: Mapping[tuple[str, bool], bytes]) -> Fingerprints:
    def name(exact: bool) -> str:
        columns = sorted((column, digest) for (column, is_exact), digest in digests.items() if is_exact == exact)
        return hashlib.blake2b(repr((size, columns)).encode(), digest_size=6).hexdigest()

    return Fingerprints(name(False), "" if name(True) == name(False) else name(True))


class PrivateRandomness:
    """A state of the global Python, NumPy and PyTorch generators that is in effect only inside ``with`` blocks.

    Data is read under such a state, so that what it draws is the same on all learners, whatever their own seeds.
    """

    def __init__(self, seed: int) -> None:
        self._states = (
            random.Random(seed).getstate(),
            np.random.RandomState(seed % 2**32).get_state(),
            torch.Generator().manual_seed(seed).get_state(),
        )

    def __enter__(self) -> None:
        self._swap()

    def __exit__(self, *_: object) -> None:
        self._swap()

    def _swap(self) -> None:
        states, self._states = self._states, (random.getstate(), np.random.get_state(), torch.get_rng_state())
        random.setstate(states[0])
        np.random.set_state(states[1])
        torch.set_rng_state(states[2])


def seeded(seed: int) -> PrivateRandomness:
    """Temporarily seed the global Python, NumPy and PyTorch random number generators."""
    return PrivateRandomness(seed)
