"""Dataset fingerprints based on length and sampled examples, used to check that learners load the same data."""

import hashlib
import random
from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass
from functools import partial
from typing import Any, NamedTuple

import datasets
import numpy as np
import torch

from hf_diloco.data.readers.read_errors import is_environment_error
from hf_diloco.data.sources.dataset_state import DatasetState
from hf_diloco.data.sources.sample import Value, summarize
from hf_diloco.protocol.data_records import DataSample

NUM_SAMPLES = 32


class Fingerprints(NamedTuple):
    """The two fingerprints by which a run may know a dataset."""

    current: str
    alias: str  # computed with unrounded Python floats; empty if equal to `current`


class TableProbe(NamedTuple):
    """What a sample of the examples of a map-style dataset shows."""

    fingerprints: Fingerprints
    is_stable: bool  # an index gives the same example each time
    generators: tuple[Any, ...]  # of the dataset's own, that it draws from to make an example
    sample: DataSample


def table_fingerprint(dataset: Any) -> str:
    """Fingerprint a map-style dataset, ignoring columns that differ between reads, such as augmented images."""
    return probe_table(dataset).fingerprints.current


def probe_table(dataset: Any, collator: Any = None) -> TableProbe:
    """Read a sample of a map-style dataset twice, and undo any effect of that on the examples that it returns."""
    if isinstance(dataset, datasets.Dataset):
        dataset = dataset.with_format(None)
    size = len(dataset)
    indices = sorted({(size - 1) * sample // (NUM_SAMPLES - 1) for sample in range(NUM_SAMPLES)})
    state = DatasetState(dataset)
    values: dict[int, dict[str, Value]] = {}
    first, second = (column_digests(_readable(dataset, indices, values, collator), seed=0) for _ in range(2))
    generators = tuple(state.used_generators())
    # If both reads agree, the state that they changed does not affect the examples. Apart from the random generators,
    # it is then taken for a cache and kept.
    if first == second:
        state.restore_generators()
    else:
        state.restore()
    stable = {key: digest for key, digest in first.items() if second.get(key) == digest}
    sample = summarize(size, values, [name for name, is_exact in stable if not is_exact])
    return TableProbe(combine(size, stable), first == second, generators, sample)


def _readable(dataset: Any, indices: list[int], values: dict[int, dict[str, Value]], collator: Any) -> Iterator[Any]:
    """Yield examples and record their values. One bad example is left for the quarantine; a second one raises."""
    has_failed = False
    for index in indices:
        try:
            example = dataset[index]
        except Exception as error:
            if has_failed or len(indices) == 1 or is_environment_error(error):
                raise
            has_failed = True
        else:
            values[index] = values_of(example, collator)
            yield example


def columns_of(example: Any) -> dict[str, Any]:
    """Return the values of an example by name. Anything but a mapping or a tuple is a single column."""
    columns = dict(enumerate(example)) if isinstance(example, tuple) else example
    return {str(name): value for name, value in columns.items()} if isinstance(columns, Mapping) else {"": example}


def values_of(example: Any, collator: Any = None) -> dict[str, Value]:
    """Separate the floats of each column of an example from a digest of the rest."""
    values = {}
    for name, value in columns_of(example).items():
        floats: list[float] = []
        values[name] = Value(digest_of(content_of(value, removed=floats)), floats, _truncated_digest(value, collator))
    return values


def _truncated_digest(value: Any, collator: Any) -> int | None:
    """Hash what a collator of TRL keeps of a long list of tokens. Newer releases truncate the dataset instead."""
    collator = getattr(collator, "data_collator", collator)  # Trainer may wrap it to remove columns.
    max_length = getattr(collator, "max_length", None)
    mode = getattr(collator, "truncation_mode", None)
    if mode is None or not isinstance(max_length, int) or not isinstance(value, list) or len(value) <= max_length:
        return None
    return digest_of(content_of(value[-max_length:] if mode == "keep_end" else value[:max_length]))


def example_digest(example: Any) -> int:
    """Hash an example for comparison between machines. Its floats count only if every column has some."""
    values = values_of(example)
    if all(value.floats for value in values.values()):
        return digest_of(content_of(example))
    return digest_of([values[name].digest for name in sorted(values) if name != "path"])


def column_digests(examples: Iterator[Any], seed: int) -> dict[tuple[str, bool], bytes]:
    """Return two hashes per column, with rounded and with exact floats, keyed by ``(column_name, is_exact)``."""
    digests: dict[tuple[str, bool], bytes] = {}
    with PrivateRandomness(seed):
        for example in examples:
            for name, value in columns_of(example).items():
                for key in ((name, False), (name, True)):
                    digests[key] = hashlib.blake2b(digests.get(key, b"") + content_of(value, key[1])).digest()
    return digests


def content_of(value: Any, exact: bool = False, removed: list[float] | None = None) -> bytes:
    """Serialize an example for hashing. Floats are rounded unless ``exact`` is set, or moved to ``removed``."""
    content = partial(content_of, exact=exact, removed=removed)
    if not exact and (floats := _floats(value)):
        value = np.array(floats, dtype=float)
    if value is None or isinstance(value, str | bytes | int | float):
        return repr(value).encode()
    if isinstance(value, torch.Tensor):
        value = value.detach().cpu().to_dense()
        value = (value.float() if value.is_floating_point() else value).numpy()
    if isinstance(value, np.ndarray):
        if value.dtype.kind == "f":  # the last bits of computed features differ between processors
            picked = value.ravel()[:: max(value.size // 16, 1)]
            if removed is None:
                return content([f"{number:.3g}" for number in picked])
            removed += picked.tolist()
            return content(value.size)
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


def combine(size: int, digests: Mapping[tuple[str, bool], bytes]) -> Fingerprints:
    """Build the fingerprints of a dataset from its size and its :func:`column_digests`."""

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
