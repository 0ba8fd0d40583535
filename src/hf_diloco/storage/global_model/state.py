"""Stores the global parameters and the outer optimizer state of each fragment."""

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path

import torch
from torch import Tensor

from hf_diloco.algorithm import recipe
from hf_diloco.algorithm.arithmetic import Arithmetic, Term
from hf_diloco.algorithm.arrival import rebased
from hf_diloco.algorithm.codec import Encoded, Slabs, decode, digest, encode, encoded_size
from hf_diloco.algorithm.damping import Damping
from hf_diloco.algorithm.divergence import average_in_
from hf_diloco.algorithm.grid import encode_exactly, round_to_grid_
from hf_diloco.algorithm.kernels import arithmetic_for, unquantized_kernels
from hf_diloco.algorithm.merge import MergeAccumulator
from hf_diloco.algorithm.outer import Descent
from hf_diloco.algorithm.rules.base import Context
from hf_diloco.algorithm.weighting import token_weight, update_weight
from hf_diloco.core.encodings import ENCODINGS, encoding_of, noise_encoding_of
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.memory import new_buffer
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.errors import MessageError
from hf_diloco.protocol.messages import (
    EXACT_FORMAT,
    CatchUp,
    Formats,
    KeptCopies,
    Publication,
    Rounding,
    Shares,
    Update,
    Version,
)
from hf_diloco.protocol.shard_messages import FragmentInfo
from hf_diloco.protocol.syncer.disk_policy import spares_disk
from hf_diloco.protocol.syncer.transfers.link_policy import PRECISE_FORMAT, finest_formats, relative_size
from hf_diloco.storage.global_model.copies import HeldCopies
from hf_diloco.storage.global_model.differences import RecentDifferences
from hf_diloco.storage.global_model.gate import FragmentGate
from hf_diloco.storage.global_model.published import PublishedTensors
from hf_diloco.storage.global_model.replaced import ReplacedVersions
from hf_diloco.storage.global_model.starting_points import StartingPoint, StartingPoints

logger = logging.getLogger(__name__)

_KERNEL_TOLERANCE = 1e-3  # relative; rounding alone stays far below it
_WHITENING_TOLERANCE = 0.05  # likewise; 8-bit products differ by about 0.01
_SAMPLE_DAMPING = Damping(0.5, 32)
_NO_CHANGE = torch.empty(0, dtype=torch.uint8)
_WARM_UP_SHAPES = {"wide": (32, 64), "tall": (64, 32)}  # each orientation has its own kernels


@dataclass(frozen=True)
class SavedFragment:
    """The tensors and metadata of one fragment, as stored in a checkpoint."""

    version: Version
    digest: str  # of the published value
    merged: Mapping[int, str]  # ID of each learner's last merged update
    tensors: Mapping[str, Tensor]  # value and published (flat fp32), and the outer optimizer's state, such as momentum


def apply_journaled(
    arithmetic: Arithmetic, published: Tensor, difference: Tensor, expected: str, out: Tensor
) -> str | None:
    """Write the sum of a fragment and a difference from the journal to ``out``.

    Returns the encoding that gives the digest ``expected``, which the journal does not store, or None if none does.
    """
    for wire_format in ENCODINGS:
        if encoded_size(len(published), wire_format) != len(difference):
            continue
        try:
            found = arithmetic.advance(published, Encoded(difference, wire_format, len(published)), None, out, None)
        except MessageError:
            continue
        if found == expected:
            return wire_format
    return None


class GlobalState:
    """Stores the global parameters and outer momentum of every fragment as flat fp32 CPU tensors.

    The parameters are stored twice. The outer optimizer updates the unquantized copy (Theta). The published copy
    (Theta-hat) is identical to what the learners have received. After each merge, the difference between the two is
    quantized, sent to the learners and added to the published copy, so rounding errors carry over to the next merge.

    Args:
        layout: The partition of the model into fragments.
        config: The run's settings.
        incarnation: The sequence number of this syncer process, which increases with every restart.
        owned: The indices of the fragments on this shard (default: all). For other fragments, only metadata is stored.
        store_remote: A callback that stores the initial parameters of a fragment that belongs to another shard.
        directory: The directory in which to store the copies that lagging learners hold.
    """

    def __init__(
        self,
        layout: FragmentLayout,
        config: SyncerConfig,
        incarnation: int = 1,
        *,
        owned: Sequence[int] | None = None,
        store_remote: Callable[[int, Tensor], None] | None = None,
        directory: Path | None = None,
    ) -> None:
        self.copies = HeldCopies(directory, prefers_memory=spares_disk(layout.num_parameters))
        self.starting_points = StartingPoints(directory, layout.num_parameters)
        self.replaced = ReplacedVersions(directory)
        self.layout = layout
        self.owned = range(layout.num_fragments) if owned is None else owned
        self.remote = frozenset(range(layout.num_fragments)).difference(self.owned)
        self._config = config
        self._configs = [config] * layout.num_fragments  # they differ only during a replay
        self._store_remote = store_remote
        sizes = [0 if fragment.index in self.remote else fragment.num_parameters for fragment in layout.fragments]
        self.num_owned_parameters = sum(sizes)
        self.values = [new_buffer(size).zero_() for size in sizes]
        self.published = [new_buffer(size).zero_() for size in sizes]
        self.digests = [""] * len(sizes)
        self.versions = [Version(incarnation, 0)] * len(sizes)
        self.merged: list[dict[int, str]] = [{} for _ in sizes]  # each learner's last merged update
        self.update_sizes: list[float | None] = [None] * len(sizes)  # of the last merges; see `Rule.size`
        self.gate = FragmentGate()
        self._previous: list[Tensor | None] = [None] * len(sizes)  # previous published value, for `overwrite`
        self.differences = [RecentDifferences(size) for size in sizes]
        self._outer = [
            recipe.new_outer_optimizer(value, fragment, layout, config)
            for value, fragment in zip(self.values, layout.fragments, strict=True)
        ]

    @cached_property
    def arithmetic(self) -> Arithmetic:
        """The merge implementation in use. Replay overrides it to match the one recorded for each merge."""
        return arithmetic_for("syncer", max(fragment.num_parameters for fragment in self.layout.fragments))

    def compile_kernels(self) -> None:
        """Compile the kernels that this run needs, if any, by merging a tiny model.

        The kernels are copies of single stages in ``algorithm/``, and would bypass an edit of one. If their result
        differs, this state stops using them.
        """
        if self.arithmetic.name == Arithmetic.name:
            return
        if not self._agrees_with_reference(None, _KERNEL_TOLERANCE):
            logger.warning(
                "The compiled kernels disagree with hf_diloco.algorithm, so merges use PyTorch and take several times "
                "longer. This is expected if you have edited that package."
            )
            self.arithmetic = Arithmetic()
        elif self._config.damping != "off" and not self._agrees_with_reference(_SAMPLE_DAMPING, _WHITENING_TOLERANCE):
            logger.warning(
                "The 8-bit kernels disagree with hf_diloco.algorithm.whitening, so damped merges use fp32 and take "
                "about three times longer. This is expected if you have edited that module."
            )
            self.arithmetic = unquantized_kernels()

    def _agrees_with_reference(self, damping: Damping | None, tolerance: float) -> bool:
        found, expected = (self._merge_sample(one, damping) for one in (self.arithmetic, Arithmetic()))
        return bool((found - expected).norm() <= tolerance * expected.norm())

    def _merge_sample(self, arithmetic: Arithmetic, damping: Damping | None) -> Tensor:
        """Return the parameters of a tiny model after two merges with the built-in parts of this run."""
        config = recipe.without_custom_parts(self._config)
        sample = GlobalState(FragmentLayout.build(_WARM_UP_SHAPES, 1), config)
        sample.arithmetic = arithmetic
        size = sample.num_owned_parameters
        generator = torch.Generator().manual_seed(0)
        updates = dict.fromkeys(range(3), "")
        formats = finest_formats(self._config, self.layout.num_parameters)
        encoding = encoding_of(formats.upload, config)
        for outer_step in (100, 101):  # late enough to have momentum
            accumulator = sample.new_accumulator(0)
            for learner_id in updates:
                data = encode(torch.randn(size, generator=generator), encoding)
                accumulator.add(Encoded(data, encoding, size), 1.0 + learner_id, in_place=True)
            sample.merge(0, accumulator.result(), Version(1, outer_step), updates, formats=formats, damping=damping)
        return sample.values[0]

    def configure(self, fragment_index: int, config: SyncerConfig) -> None:
        """Merge one fragment with ``config`` from now on, and reset the momentum of its outer optimizer.

        A replay calls this where the recorded run was resumed with other settings.
        """
        self._configs[fragment_index] = config
        value, fragment = self.values[fragment_index], self.layout.fragments[fragment_index]
        self._outer[fragment_index] = recipe.new_outer_optimizer(value, fragment, self.layout, config)

    def set_initial(self, fragment_index: int, value: Tensor) -> None:
        """Set the initial parameters of a fragment."""
        if fragment_index in self.remote:
            assert self._store_remote is not None
            self._store_remote(fragment_index, value)
        else:
            self.values[fragment_index].copy_(value)
            self.published[fragment_index].copy_(value)
        self.digests[fragment_index] = digest(value)

    def begin_at(self, outer_step: int) -> None:
        self.versions = [Version(version.incarnation, outer_step) for version in self.versions]

    def info(self, fragment_index: int) -> FragmentInfo:
        """Return the metadata of a fragment."""
        merged = dict(self.merged[fragment_index])
        return FragmentInfo(self.versions[fragment_index], self.digests[fragment_index], merged)

    def describe(self, fragment_index: int, info: FragmentInfo) -> None:
        """Replace the metadata of a fragment."""
        self.merged[fragment_index] = {}
        self.note_merge(fragment_index, info)

    def note_merge(self, fragment_index: int, result: FragmentInfo) -> None:
        """Update a fragment's metadata to reflect a merge."""
        self.versions[fragment_index], self.digests[fragment_index] = result.version, result.digest
        self.merged[fragment_index].update(result.merged)

    def new_accumulator(
        self, fragment_index: int, buffer: Tensor | None = None, *, is_diverged: bool = False
    ) -> MergeAccumulator:
        fragment = self.layout.fragments[fragment_index]
        if is_diverged:
            return self.arithmetic.new_accumulator(fragment, "average", buffer)
        return recipe.new_accumulator(self.arithmetic, fragment, self._configs[fragment_index], buffer)

    def weight(self, update: Update) -> float:
        """Return the weight of an update within its round."""
        if self._config.on_arrival == "overwrite":
            return token_weight(update.tokens, update.steps)
        return update_weight(update.tokens, update.steps, is_diverged=update.diverged_at is not None)

    def pseudogradient(self, fragment_index: int, shipped: Slabs, *, stale_anchor: bool) -> Slabs:
        """Convert a learner's update (parameters before local training minus parameters after) to a pseudogradient.

        With ``on_arrival="carry"``, the update is returned unchanged. With ``"overwrite"``, the pseudogradient must be
        relative to the current global parameters (appendix D.2 of the paper), so an update that was computed from the
        previous version (``stale_anchor``) is corrected by the difference between the two versions.
        """
        published = self.published[fragment_index]
        previous = self._previous[fragment_index]
        if self._config.on_arrival == "carry" or not stale_anchor or previous is None:
            return shipped
        return rebased(shipped, previous, published)

    def merge(
        self,
        fragment_index: int,
        merged: Tensor | None,
        version: Version,
        updates: Mapping[int, str],
        shares: Shares | None = None,
        diverged: Tensor | None = None,
        formats: Formats | None = None,
        damping: Damping | None = None,
    ) -> None:
        """Apply the outer step to a fragment and encode the resulting parameter difference for the learners.

        Args:
            fragment_index: The fragment.
            merged: The merged pseudogradient of the learners that have not diverged, if any. It may be overwritten.
            version: The version that results.
            updates: The ID of each learner's update.
            shares: How much the updates count. By default, they take a whole outer step.
            diverged: The mean pseudogradient of the diverged learners, if any. It may be overwritten.
            formats: The wire formats of the updates and of the difference. By default, both are the run's setting.
            damping: The choices for a whitened merge.
        """
        num_learners, scale, diverged_share = shares or Shares(len(updates))
        value, published = self.values[fragment_index], self.published[fragment_index]
        configured = self._configs[fragment_index].wire_format
        formats = formats or Formats(configured, configured)
        if merged is None:
            assert diverged is not None
            descent = Descent((Term(diverged, diverged_share),))  # `average_in_`, in the same pass as the broadcast
        else:
            if diverged is not None:
                average_in_(value, diverged, diverged_share)
            context = Context(
                num_learners=num_learners,
                scale=scale,
                num_steps=max(version.outer_step - self.versions[fragment_index].outer_step, 0),
                outer_step=version.outer_step,
                upload_encoding=noise_encoding_of(formats.upload, self._config),
                damping=damping,
            )
            descent = self._outer[fragment_index].step(self.arithmetic, merged, context)
        if self._config.on_arrival == "overwrite":
            self._previous[fragment_index] = new_buffer(len(published)).copy_(published)
        encoding = encoding_of(formats.download, self._config)
        difference, new_digest = self.arithmetic.descend_and_publish(value, descent.terms, published, encoding)
        self.update_sizes[fragment_index] = descent.update_size
        self.differences[fragment_index].add(self.versions[fragment_index], difference, encoding)
        self.note_merge(fragment_index, FragmentInfo(version, new_digest, dict(updates)))

    def keep_copies(self, fragment_index: int, kept: KeptCopies) -> None:
        """Store the published value of a fragment for the learners that need it after the next merge."""
        published = self.published[fragment_index]
        self.copies.keep_only(fragment_index, kept.old)
        outer_step, is_initial = self.versions[fragment_index].outer_step, not self.merged[fragment_index]
        self.starting_points.ensure_reference(fragment_index, published, outer_step, is_initial=is_initial)
        if not kept.expects_checkpoints:
            self.starting_points.forget_stop(fragment_index)
        for learner_id in kept.new:
            self.copies.save(fragment_index, learner_id, published, self.versions[fragment_index])

    def round_final(self, fragment_index: int, version: Version, initial: Tensor | None) -> None:
        """Publish a version that lagging learners can download exactly. Without ``initial``, it is unchanged."""
        published = self.published[fragment_index]
        value = self.values[fragment_index].copy_(published)
        if initial is not None and len(initial) == len(value):
            round_to_grid_(value, initial)
        difference = encode(value, "fp32", minus=published)
        published.add_(difference.view(torch.float32))
        self.differences[fragment_index].add(self.versions[fragment_index], difference, "fp32")
        self.note_merge(fragment_index, FragmentInfo(version, digest(published), {}))

    def approximate(self, value: Tensor, held: Tensor | None, wire_format: str) -> tuple[Tensor, Tensor]:
        """Encode ``value``, relative to ``held`` if given. Return the payload and what a learner decodes from it."""
        encoding = encoding_of(wire_format, self._config)
        if held is None:
            payload = encode(value, encoding)
            return payload, decode(payload, encoding, value.shape)
        payload = self.arithmetic.encode_difference(value, held, encoding)
        copy = new_buffer(len(value))
        self.arithmetic.advance(held, Encoded(payload, encoding, len(value)), None, copy, None)
        return payload, copy

    def fill(self, message: Publication) -> tuple[Publication, Tensor]:
        """Fill in a ``Publication`` message and return it with its payload: differences or the full parameters."""
        if message.catch_up is not None:
            return self._fill_for_one(message, message.catch_up)
        index = message.fragment_index
        if message.is_kept:
            self.starting_points.save_at_stop(
                index, self.published[index], self.digests[index], message.version.outer_step
            )
        if (differences := self.differences[index].since(message.base)) is not None:
            *earlier, last = self.differences[index].formats_since(message.base) or [self._config.wire_format]
            message = replace(message, wire_format=last, earlier_formats=tuple(earlier), digest=self.digests[index])
            return message, differences
        message = replace(message, base=None, wire_format="fp32", digest=self.digests[index])
        return message, _NO_CHANGE if message.is_offer else self.published[index].view(torch.uint8)

    def _fill_for_one(self, message: Publication, request: CatchUp) -> tuple[Publication, Tensor]:
        """Encode the difference from a learner's copy, and store the copy that results."""
        index = message.fragment_index
        published = self.published[index]
        shared = replace(message, catch_up=None, base=None if request.is_rounded else message.base)
        held, held_step = self._held_copy(index, message.base, request) or (None, 0)
        is_final = request.wire_format == EXACT_FORMAT
        wire_format = PRECISE_FORMAT if is_final else request.wire_format
        # A whole model or a long difference that is rounded more coarsely is not worth training.
        if held is None or abs(message.version.outer_step - held_step) > request.max_coarse_steps:
            wire_format = max(wire_format, PRECISE_FORMAT, key=relative_size)
        if self.differences[index].num_bytes_since(shared.base) <= encoded_size(len(published), wire_format):
            self.copies.save(index, request.learner_id, published, message.version)
            return self.fill(shared)
        if is_final:
            initial = self.starting_points.reference(index)
            if held is None or initial is None or len(initial) != len(held) or message.base is None:
                return self.fill(shared)
            message = replace(message, wire_format=EXACT_FORMAT, digest=self.digests[index])
            return message, encode_exactly(published, held, initial)
        payload, copy = self.approximate(published, held, wire_format)
        self.copies.save(index, request.learner_id, copy, message.version)
        rounding = Rounding(wire_format, is_difference=held is not None)
        encoding = encoding_of(wire_format, self._config)
        message = replace(message, wire_format=encoding, digest=digest(copy), rounding=rounding)
        if message.is_kept:
            self.starting_points.save_at_stop(index, copy, message.digest, message.version.outer_step)
        return message, payload

    def _held_copy(self, fragment_index: int, version: Version | None, request: CatchUp) -> StartingPoint | None:
        if version is None:
            return self.starting_points.find(fragment_index, request.digest)
        copy = self.copies.load(fragment_index, request.learner_id, version)
        if copy is None or len(copy) != len(self.published[fragment_index]):  # The layout may have changed.
            return None
        return StartingPoint(copy, version.outer_step)

    def release_optimizer(self) -> None:
        """Free the outer optimizer state. Merging and checkpointing are no longer possible afterwards."""
        self.values = self.published
        self._outer = []
        self._previous = [None] * len(self.published)

    def reset_to_published(self) -> None:
        """Reset the unquantized parameters to those sent to the learners, so that the final models match exactly."""
        for value, published in zip(self.values, self.published, strict=True):
            value.copy_(published)

    def tensors(self) -> dict[str, Tensor]:
        """Return the global parameters, as last sent to the learners, keyed by parameter name."""
        return PublishedTensors(self.layout, self.published.__getitem__).copy()

    def live_tensors(self, fragment_index: int) -> dict[str, Tensor]:
        """Return a fragment's tensors without copying them. Other threads must first lock it with :attr:`gate`."""
        tensors = {"value": self.values[fragment_index], "published": self.published[fragment_index]}
        return tensors | self._outer[fragment_index].state_dict()

    def save_fragment(self, fragment_index: int) -> SavedFragment:
        """Return a consistent copy of one fragment."""
        with self.gate.reading(fragment_index):
            info = self.info(fragment_index)
            tensors = {name: tensor.clone() for name, tensor in self.live_tensors(fragment_index).items()}
        return SavedFragment(info.version, info.digest, info.merged, tensors)

    def load_fragment(self, fragment_index: int, saved: SavedFragment) -> None:
        """Load a saved fragment, replacing the current state of that fragment."""
        self._previous[fragment_index] = None
        self.differences[fragment_index].clear()
        self.values[fragment_index].copy_(saved.tensors["value"])
        self.published[fragment_index].copy_(saved.tensors["published"])
        outer_state = {name: tensor for name, tensor in saved.tensors.items() if name not in ("value", "published")}
        self._outer[fragment_index].load_state_dict(outer_state)
        self.describe(fragment_index, FragmentInfo(saved.version, saved.digest, dict(saved.merged)))

    def replay(
        self, fragment_index: int, difference: Tensor, version: Version, expected: str, updates: Mapping[int, str]
    ) -> bool:
        """Apply a parameter difference from the journal to a fragment, without updating the outer momentum.

        The rounding error that was carried over is dropped. Returns ``False`` and leaves the published parameters
        unchanged if the difference is damaged, so that the digest of the result does not match ``expected``.
        """
        published, value = self.published[fragment_index], self.values[fragment_index]
        wire_format = apply_journaled(self.arithmetic, published, difference, expected, value)
        if wire_format is None:
            value.copy_(published)
            return False
        published.copy_(value)
        self.differences[fragment_index].add(self.versions[fragment_index], difference, wire_format)
        self.note_merge(fragment_index, FragmentInfo(version, expected, dict(updates)))
        return True

    def stamp(self, fragment_index: int, incarnation: int) -> None:
        """Update a fragment's version after a syncer restart. Up-to-date learners need not download it again."""
        self.differences[fragment_index].add(self.versions[fragment_index], _NO_CHANGE, self._config.wire_format)
        self.versions[fragment_index] = Version(incarnation, self.versions[fragment_index].outer_step)
        if self._config.on_arrival == "overwrite":
            self._previous[fragment_index] = self.published[fragment_index].clone()
