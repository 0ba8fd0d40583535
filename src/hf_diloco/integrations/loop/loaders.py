"""Intercepts iteration over prepared dataloaders, and identifies the training dataloader."""

import functools
import sys
import weakref
from collections.abc import Callable, Generator, Iterator, Sequence
from typing import Any

from accelerate import Accelerator
from accelerate.data_loader import DataLoaderDispatcher, DataLoaderShard, SkipBatchSampler
from torch.utils.data import IterableDataset, SequentialSampler

from hf_diloco.learner.uncompiled import uncompiled

OwnBatches = Callable[[], Iterator[Any]]
Batches = Generator[Any]
Handler = Callable[[Any, OwnBatches], Batches | None]

_PASS_LENGTH = "_hf_diloco_pass_length"  # set on a dataloader
_END = object()

_handlers: list[weakref.WeakMethod[Handler]] = []


def intercept(handler: Handler) -> Callable[[], None]:
    """Register ``handler(dataloader, own_batches)`` to be called by ``__iter__`` of every prepared dataloader.

    ``handler`` must be a bound method that returns a generator of replacement batches, or None to keep the original
    batches. This function returns a callable that unregisters the handler.
    """
    _patch_classes()
    reference = weakref.WeakMethod(handler)
    _handlers.append(reference)
    return functools.partial(_remove, reference)


def _remove(reference: weakref.WeakMethod[Handler]) -> None:
    if reference in _handlers:
        _handlers.remove(reference)


@functools.cache
def _patch_classes() -> None:
    # Patch the classes, because skip_first_batches creates dataloaders that the accelerator does not track.
    for kind in (DataLoaderShard, DataLoaderDispatcher):
        kind.__iter__ = _intercepted(kind.__iter__)
        kind.__len__ = _of_pass(kind.__len__)


def set_pass_length(loader: Any, num_batches: int | None) -> None:
    """Make ``len(loader)`` return ``num_batches``, or the loader's own length if it is None."""
    vars(loader)[_PASS_LENGTH] = num_batches


def _of_pass(original: Callable[[Any], int]) -> Callable[[Any], int]:
    def length(loader: Any) -> int:
        return vars(loader).get(_PASS_LENGTH) or original(loader)

    return length


def _intercepted(original: Callable[[Any], Iterator[Any]]) -> Callable[[Any], Iterator[Any]]:
    @functools.wraps(original)
    @uncompiled
    def iterate(loader: Any) -> Iterator[Any]:
        for reference in list(_handlers):
            handler = reference()
            if handler and (batches := handler(loader, functools.partial(original, loader))) is not None:
                return _without_compiler(batches)
        return original(loader)

    return iterate


def _without_compiler(batches: Batches) -> Iterator[Any]:
    """Hide the synchronization between batches from the compiler, in case a compiled function fetches them."""
    is_finalizing = sys.is_finalizing  # At exit, Python may clear this module before it collects an open iterator.
    try:
        while (batch := _fetch(batches)) is not _END:
            yield batch
    finally:
        if is_finalizing():
            batches.close()
        else:
            _close(batches)


@uncompiled
def _fetch(batches: Batches) -> Any:
    return next(batches, _END)


@uncompiled
def _close(batches: Batches) -> None:
    batches.close()


def find_original(accelerator: Accelerator, loader: Any) -> tuple[Any, int]:
    """Return the original dataloader behind a ``skip_first_batches`` result, and the number of skipped batches."""
    prepared = accelerator._dataloaders
    if not any(loader is known for known in prepared):
        skipping = [one for one in (loader.batch_sampler, loader.sampler) if isinstance(one, SkipBatchSampler)]
        for known in prepared:
            if known.dataset is not loader.dataset:
                continue
            if isinstance(loader.dataset, IterableDataset):
                return known, loader.skip_batches
            if skipping and any(skipping[0].batch_sampler is one for one in (known.batch_sampler, known.sampler)):
                return known, skipping[0].skip_batches
    return loader, 0


def likely_training_loader(loaders: Sequence[Any]) -> Any:
    """Guess which dataloader is used for training, preferring shuffled, then iterable, then larger datasets."""

    def rank(loader: Any) -> tuple[int, int]:
        if isinstance(loader.dataset, IterableDataset):
            return 1, 0
        return 0 if has_fixed_order(loader) else 2, len(loader.dataset)

    return max(loaders, key=rank, default=None)


def has_fixed_order(loader: Any) -> bool:
    """Return whether a prepared dataloader reads a stream, or a table from its first row to its last."""
    batches = getattr(loader.batch_sampler, "batch_sampler", loader.batch_sampler)  # before division among ranks
    is_sequential = isinstance(getattr(batches, "sampler", None), SequentialSampler)
    return is_sequential or isinstance(loader.dataset, IterableDataset)
