"""Saves and restores the state of any dataset or dataloader, so that it can be read without being changed.

Reading a dataset may advance a cursor, a buffer, an epoch counter or a random number generator. A deep copy would
duplicate the data, and fails on shared memory and locks. Instead, we record the attributes of the objects that the
dataset is made of, and write them back afterwards. No library is treated specially.
"""

import contextlib
import io
import mmap
import operator
import sys
import threading
from collections import deque
from collections.abc import Iterator
from concurrent.futures import Executor
from typing import Any, NamedTuple, NoReturn

import datasets
import numpy as np
from torch.utils.data import DataLoader, Dataset, Sampler

from hf_diloco.data.sources.batch_stream import BatchStream
from hf_diloco.data.sources.generators import is_generator, set_state, state_of
from hf_diloco.data.sources.samplers import NotDistributableError

_CONTAINERS = (dict, list, deque, set)
_DATA_CLASSES = (Dataset, DataLoader, Sampler)
_FRAMEWORKS = {"torch", "accelerate", "transformers", "hf_diloco"}  # only their data classes belong to a dataset
_MIXINS = ("abc", "collections.abc", "typing")  # modules whose base classes have no state
_MAX_SEARCHED_ITEMS = 256  # a longer container holds the data itself
_MAX_PARTS = 10_000
_MAX_ARRAY_BYTES = 64 << 20  # of all arrays together; enough for an order that is shuffled in place


class Attribute(NamedTuple):
    """An integer attribute or property of an object, and its saved value."""

    owner: Any
    name: str
    value: int
    is_property: bool = False

    @property
    def increase(self) -> int | None:
        """The difference from the saved value, or None if the attribute is no longer an integer."""
        current = getattr(self.owner, self.name, None)
        return current - self.value if type(current) is int else None


class DatasetState:
    """The state of a dataset or dataloader when this object is created.

    Attributes:
        generators: The random number generators that the dataset holds.
        integers: Its integer attributes, among which may be counters of its passes.
    """

    def __init__(self, dataset: Any) -> None:
        parts = parts_of(dataset)
        objects = [part for part in parts if hasattr(part, "__dict__") and not is_generator(part)]
        self.generators = [part for part in parts if is_generator(part)]
        self.integers = [attribute for part in objects for attribute in _integers(part)]
        self._generator_states = [state_of(generator) for generator in self.generators]
        containers = [*map(vars, objects), *(part for part in parts if type(part) in _CONTAINERS)]
        self._containers: list[tuple[Any, Any]] = [(container, container.copy()) for container in containers]
        self._arrays = []
        num_bytes = 0
        for array in sorted(filter(_may_be_shuffled, parts), key=lambda array: array.nbytes):
            if (num_bytes := num_bytes + array.nbytes) <= _MAX_ARRAY_BYTES:
                self._arrays.append((array, array.copy()))

    def used_generators(self) -> list[Any]:
        """Return the generators that have been drawn from."""
        saved = zip(self.generators, self._generator_states, strict=True)
        return [generator for generator, state in saved if state_of(generator) != state]

    def restore_generators(self) -> None:
        """Restore only the random number generators."""
        for generator, state in zip(self.generators, self._generator_states, strict=True):
            set_state(generator, state)

    def restore(self) -> None:
        """Restore all attributes, containers and generators."""
        self.restore_generators()
        for attribute in self.integers:
            if attribute.is_property and attribute.increase:
                setattr(attribute.owner, attribute.name, attribute.value)
        for array, values in self._arrays:
            array[:] = values
        for container, saved in self._containers:
            if isinstance(container, dict):
                _restore_attributes(container, saved)
            elif len(container) != len(saved) or not all(map(operator.is_, container, saved, strict=True)):
                container.clear()
                (container.update if isinstance(container, set) else container.extend)(saved)

    @contextlib.contextmanager
    def protecting_iterators(self) -> Iterator[None]:
        """Raise ``NotDistributableError`` on any use of an iterator that the dataset holds, as it cannot be rewound."""
        places = [
            (container, key, value)
            for container, _ in self._containers
            if isinstance(container, dict | list) and len(container) <= _MAX_SEARCHED_ITEMS
            for key, value in (container.items() if isinstance(container, dict) else enumerate(container))
            if _is_opaque_iterator(value) and not isinstance(value, io.IOBase)
        ]
        stand_in = _Unreadable()
        for container, key, _ in places:
            container[key] = stand_in
        try:
            yield
        finally:
            for container, key, value in places:
                with contextlib.suppress(LookupError):
                    if container[key] is stand_in:
                        container[key] = value


def parts_of(dataset: Any) -> list[Any]:
    """Return the objects, containers, arrays and generators that a dataset or dataloader is made of."""
    found = {id(dataset): dataset} if not _is_stateless(dataset) else {}
    packages: set[str] = set()  # that define the datasets found so far
    pending = deque(found.values())
    while pending and len(found) < _MAX_PARTS:
        part = pending.popleft()
        if isinstance(part, _DATA_CLASSES):
            packages.update(map(_package_of, type(part).__mro__))
        if isinstance(part, BatchStream):  # any iterable can serve as a dataloader
            packages.update(map(_package_of, type(part.loader).__mro__))
        for child in _children(part):
            if id(child) not in found and _is_part(child, packages):
                found[id(child)] = child
                pending.append(child)
    return list(found.values())


def _is_opaque_iterator(value: Any) -> bool:
    """Return whether a value is an iterator, other than a dataset that defines ``__next__`` itself."""
    return issubclass(type(value), Iterator) and not isinstance(value, Dataset)


def _children(part: Any) -> list[Any]:
    if type(part) in (*_CONTAINERS, tuple):
        return [] if len(part) > _MAX_SEARCHED_ITEMS else list(part.values() if isinstance(part, dict) else part)
    return list(getattr(part, "__dict__", {}).values())


def _is_part(value: Any, packages: set[str]) -> bool:
    """Return whether a value belongs to the dataset, unlike a model, a tokenizer or a connection that it refers to."""
    kind = type(value)
    if kind in (*_CONTAINERS, tuple, np.ndarray) or is_generator(value):
        return True
    if issubclass(kind, _DATA_CLASSES):
        return not _is_stateless(value)
    bases = [base for base in kind.__mro__ if base is not object and base.__module__ not in _MIXINS]
    return bool(bases) and all(_is_own_class(base, packages) for base in bases)


def _is_own_class(kind: type, packages: set[str]) -> bool:
    """Return whether a class is defined by the user's program or by one of ``packages``."""
    package = _package_of(kind)
    if package in sys.stdlib_module_names or package in _FRAMEWORKS:
        return False
    path = getattr(sys.modules.get(package), "__file__", None)
    return package in (*packages, "__main__") or (path is not None and "-packages" not in path)


def _package_of(kind: type) -> str:
    return str(kind.__module__).partition(".")[0]


def _is_stateless(value: Any) -> bool:
    return isinstance(value, datasets.Dataset | datasets.IterableDataset)


def _may_be_shuffled(part: Any) -> bool:
    return type(part) is np.ndarray and part.ndim == 1 and part.flags.owndata and part.flags.writeable


def _integers(owner: Any) -> Iterator[Attribute]:
    for name, value in vars(owner).items():
        if type(value) is int:
            yield Attribute(owner, name, value)
    # A dataset that shares its epoch with its workers keeps it behind a property.
    for kind in type(owner).__mro__ if isinstance(owner, Dataset) else ():
        for name, member in vars(kind).items():
            is_writable = isinstance(member, property) and member.fset is not None
            if is_writable and "epoch" in name and type(value := getattr(owner, name, None)) is int:
                yield Attribute(owner, name, value, is_property=True)


def _restore_attributes(current: dict[Any, Any], saved: dict[Any, Any]) -> None:
    if any(issubclass(type(value), io.IOBase | mmap.mmap) for value in saved.values()):
        return  # the other attributes describe a file that may have been moved or closed since
    added = current.keys() - saved.keys()
    # Threads that a pass has started use the attributes that it added, until the next pass stops them.
    if not any(issubclass(type(current[name]), threading.Thread | Executor) for name in added):
        for name in added:
            del current[name]
    current.update(saved)


class _Unreadable:
    """Stands in for an iterator. A dataset that makes a new one for each pass never uses it."""

    def __iter__(self) -> _Unreadable:
        return self

    def __next__(self) -> NoReturn:
        raise NotDistributableError("the stream reads from a one-shot iterator")

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("__"):
            raise AttributeError(name)
        self.__next__()
