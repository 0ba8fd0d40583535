"""Describes a training dataset and the way in which the script batches it."""

import contextlib
import copy
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from torch.utils.data import DataLoader

from hf_diloco.core.scalars import plain
from hf_diloco.data.readers.files.names import FileName
from hf_diloco.data.readers.files.split_stream import SplitStream
from hf_diloco.data.sources.generations import Generations
from hf_diloco.data.sources.passes import Passes
from hf_diloco.data.sources.probe import StreamProbe
from hf_diloco.data.sources.sampler_order import SamplerOrder
from hf_diloco.data.sources.tokenizer_threads import without_tokenizer_threads
from hf_diloco.protocol.data_records import DataPlan, DataSpec, FileOrder

_WORKER_OPTIONS = ("timeout", "worker_init_fn", "multiprocessing_context", "prefetch_factor", "persistent_workers")


class FileSurvey(NamedTuple):
    """What one rank has read to describe a stream of files. Ranks that have the same files need not open any."""

    listing: int  # a digest of the paths, sizes and modification times
    digests: dict[FileName, str]
    samples: tuple[tuple[str, str], ...]
    orders: tuple[FileOrder, ...]
    probe: StreamProbe


@dataclass(frozen=True, kw_only=True)
class Source:
    """A training dataset and its batching settings."""

    dataset: Any
    loader: DataLoader[Any]  # supplies the collate function and the worker settings
    spec: DataSpec
    batch_size: int  # over all ranks
    drop_last: bool = False
    rank: int = 0
    num_ranks: int = 1
    lengths: Sequence[int] = ()  # of the examples, for length grouping
    order: SamplerOrder | None = None  # set for a custom sampler that ``spec`` cannot describe
    generations: Generations | None = None  # of a sampler that repeats its examples
    first_items: tuple[str, ...] = ()  # identify this rank's order or batches, if the fingerprint does not
    split: SplitStream | None = None  # of a stream whose files can be read separately
    survey: FileSurvey | None = None  # likewise
    why_unsplit: str = ""  # for any other stream of examples
    set_epoch: Callable[[int], None] | None = None  # of a stream, if the dataset's own method is not enough
    passes: Passes | None = None  # of a stream whose order depends on its earlier passes
    generators: tuple[Any, ...] = ()  # of the dataset's own, that it draws its examples from
    is_stable: bool = True  # a position holds the same example each time it is read
    device: Any = None
    non_blocking: bool = False
    bookmark: str = ""  # the position in a stream of files, from the checkpoint that the learner resumes from

    def __post_init__(self) -> None:
        for name in ("spec", "batch_size"):
            object.__setattr__(self, name, plain(getattr(self, name)))

    @property
    def form(self) -> object:
        """Equal for learners that store the examples alike. Only those can compare the content of later examples."""
        return self.spec.dataset if self.spec.sample is None else self.spec.sample.rows

    def with_repetition(self, num_repeats: int, *, num_copies: int) -> Source:
        """Describe data whose batches each come ``num_repeats`` times in a row, and examples ``num_copies`` times."""
        block_size = math.lcm(self.spec.step_size, num_repeats * self.batch_size)
        block_size = 0 if block_size == self.spec.step_size else block_size
        can_regroup = self.generations is not None
        spec = self.spec._replace(
            num_copies=num_copies,
            block_size=block_size,
            generation_size=num_repeats * self.batch_size if num_repeats > 1 or can_regroup else 0,
            can_regroup=can_regroup,
        )
        return replace(self, spec=spec)

    def in_run(self, plan: DataPlan) -> Source:
        """Return this source with its sizes counted in the positions of the run that the learner has joined."""
        spec = plan.for_learner(self.spec)
        batch_size = math.ceil(self.batch_size * spec.num_copies / self.spec.num_copies)
        return replace(self, spec=spec, batch_size=batch_size)

    def collate(self, examples: list[Any]) -> Any:
        """Make a batch in the training process."""
        with without_tokenizer_threads() if self.loader.num_workers else contextlib.nullcontext():
            return self.loader.collate_fn(examples)

    def worker_options(self) -> dict[str, Any]:
        """Return the worker-related keyword arguments of the script's DataLoader."""
        return {name: getattr(self.loader, name) for name in _WORKER_OPTIONS}


def with_batches(loader: DataLoader[Any], batches: Iterable[Any]) -> DataLoader[Any]:
    """Return a shallow copy of a dataloader that uses ``batches`` as its batch sampler."""
    loader = copy.copy(loader)
    vars(loader).update({"sampler" if loader.batch_sampler is None else "batch_sampler": batches, "_iterator": None})
    return loader
