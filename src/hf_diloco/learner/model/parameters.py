"""Read and write model parameters during training, one fragment at a time."""

import math
import warnings
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from safetensors.torch import load
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule, FullyShardedDataParallel
from torch.distributed.tensor import DTensor
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.parallel import DataParallel, DistributedDataParallel

from hf_diloco.algorithm.arrival import overwrite_
from hf_diloco.core.device_copies import accelerator_of, upload
from hf_diloco.core.fragments import Fragment, FragmentSlice
from hf_diloco.core.memory import new_buffer
from hf_diloco.errors import DiLoCoWarning, NoTrainableParametersError, UnsupportedError
from hf_diloco.learner.model.adapters import (
    adapter_file_names,
    adapter_parameter_names,
    head_names,
    inactive_adapter_names,
    residual_names,
)
from hf_diloco.learner.model.copies import CopiedTensor, Copies
from hf_diloco.learner.model.gathering import Gathering
from hf_diloco.learner.model.module_walk import ModuleWalk
from hf_diloco.learner.model.parallelism import check_parallelism, repeats_batch, splits_sequences
from hf_diloco.learner.model.regions import Region
from hf_diloco.learner.model.snapshots import Snapshot, Snapshots
from hf_diloco.learner.model.stored import (
    LOW_PRECISION,
    Rows,
    ShardedTensor,
    Stored,
    WholeTensor,
    checksum,
    local_shard,
)
from hf_diloco.learner.model.subclasses import inner_bytes, is_opaque, is_wrapper
from hf_diloco.learner.model.whole_reads import start_reading
from hf_diloco.learner.model.zero import ZeroTensor, check_engine, is_zero
from hf_diloco.protocol.traits import FrozenTensor
from hf_diloco.storage.base_model.digests import combined_digest, hash_tensor
from hf_diloco.storage.base_model.frozen import describe_frozen
from hf_diloco.storage.migrations.frozen_digests import digest_alias

_WRAPPER_PREFIXES = ("_orig_mod.", "_checkpoint_wrapped_module.")  # torch.compile, activation checkpointing


class ModelParameters:
    """Reads and updates the trainable parameters of a model, regardless of how the model is wrapped or sharded.

    Updates are computed in fp32 and applied in place, so that references in optimizers, compiled graphs and tied layers
    remain valid. Tied parameters are only listed once.

    A frozen parameter becomes *unfrozen* when an optimizer is about to change it, and *trainable* when the run has
    added it to its layout. In between, its progress stays in the model, and its first value is kept to measure that.

    Call :meth:`read`, :meth:`add_` and :meth:`write_` from the training thread between two steps, when no gradients or
    saved activations refer to the old values. All ranks must make the same calls in the same order.

    Args:
        model: The model, optionally wrapped by DDP, DataParallel, DeepSpeed or ``torch.compile``.
        group: A gloo group of the learner's ranks, or None for a single-process learner.
        optimizer: The inner optimizer. Its copies of the weights are updated together with the model.

    Raises:
        UnsupportedError: The parameters are on the meta device, have an unsupported dtype, or cannot be accessed
            (FSDP1, pipeline parallelism, sharding without DTensor, fp32 master weights without ZeRO, or quantized
            weights that the exported model needs).
        NoTrainableParametersError: No parameter has ``requires_grad=True``.
    """

    def __init__(self, model: nn.Module, group: dist.ProcessGroup | None = None, optimizer: object = None) -> None:
        self.model = _unwrapped(model)  # the underlying model, with all wrappers removed
        self.gathering = Gathering(group)  # the ranks over which the model may be sharded
        self._fsdp_modules = [module for module in self.model.modules() if isinstance(module, FSDPModule)]
        self._rwkv_modules: list[Any] = [one for one in self.model.modules() if hasattr(type(one), "_rescale_layers")]
        self._prepare_write()
        self._walk = ModuleWalk(self.model, _canonical)
        parameters, _ = self._walk.tensors()
        copies = self._copies = Copies(optimizer)
        stored = {name: _stored(name, parameter, self.gathering, copies) for name, parameter in parameters.items()}
        check_parallelism(self.model, parameters, group)
        self.repeats_batch = repeats_batch(self.model)  # if so, another rank counts the tokens
        self.splits_sequences = splits_sequences()  # if so, each rank counts the tokens of its own part
        self._trainable = {name: of for name, of in stored.items() if of.tensor.requires_grad}
        self._frozen = {name: of for name, of in stored.items() if not of.tensor.requires_grad}
        self._unfrozen: dict[str, tuple[Stored, Tensor | None]] = {}  # Only rank 0 has the first values.
        self.trainable: dict[str, Tensor] = {name: of.tensor for name, of in self._trainable.items()}
        self.initially_trainable = tuple(self.trainable.values())  # A new process of the script begins with these too.
        self._owners = [
            (f"{_canonical(prefix)}.{name}".lstrip("."), module, name)
            for prefix, module in self.model.named_modules()
            for name, parameter in module.named_parameters(recurse=False)
            if parameter.requires_grad
        ]
        self.shapes = {name: of.shape for name, of in self._trainable.items()}
        if not any(math.prod(shape) for shape in self.shapes.values()):
            raise NoTrainableParametersError(
                f"{type(self.model).__name__} has nothing to train: none of its {len(parameters)} parameters has "
                "requires_grad=True. Unfreeze some of them, or attach an adapter, before training starts."
            )
        self.adapters = tuple(map(_canonical, adapter_parameter_names(self.model)))  # for the merge rule
        self.adapter_names = self._adapter_names()  # PEFT only: saved name -> canonical name
        self._head_names = [_canonical(name) for name in head_names(self.model)] if self.adapter_names else []
        # Only one of the two kinds is shared, because sharing both would change the digests that runs store.
        derived = (inactive_adapter_names(self.model) or residual_names(self.model)) if self.adapter_names else []
        self._derived_names = set(map(_canonical, derived)) - set(self._head_names)
        self._untrainable: UnsupportedError | None = None  # by find_unfrozen()
        self.digest_alias = ""  # by auxiliary_digest()
        self.frozen_tensors: dict[str, FrozenTensor] = {}  # on rank 0, by auxiliary_digest()
        self._shared_digests: dict[str, str] = {}
        self._snapshots = Snapshots()
        self._opaque_names = {name for name, of, _ in self._all_auxiliary() if is_opaque(local_shard(of.tensor))}
        self._check_opaque_tensors()

    def _prepare_write(self) -> None:
        """Undo what an evaluation leaves behind. FSDP2 would reuse its unsharded parameters after they go stale."""
        for module in self._fsdp_modules:
            module.reshard()
        self.undo_rescaling()

    def undo_rescaling(self) -> None:
        """Restore the weights that RWKV divides in place to evaluate. Its next evaluation divides them again."""
        for module in self._rwkv_modules:
            if getattr(module, "layers_are_rescaled", False):
                was_training, module.training = module.training, True
                module._rescale_layers()
                module.training = was_training

    def check_trainable(self) -> None:
        """Raise ``UnsupportedError`` if the script has reparametrized a trained parameter."""
        for full_name, module, name in self._owners:
            if name not in module._parameters:
                raise UnsupportedError(
                    f"{full_name!r} is no longer a parameter, as after torch.nn.utils.prune. Each learner would have "
                    "its own mask, and RUN_DIR/model would have none. Prune before the training begins, and start a "
                    "new run. To prune in stages, use one run for each, and start it from the previous model."
                )
        if self._untrainable is not None:
            raise self._untrainable

    # -------------------------------------------------------------------------------------------------- unfreezing

    @property
    def named(self) -> dict[str, Tensor]:
        """All parameters, whether they are frozen or not."""
        unfrozen = {name: stored.tensor for name, (stored, _) in self._unfrozen.items()}
        return {name: stored.tensor for name, stored in self._frozen.items()} | unfrozen | self.trainable

    @property
    def unfrozen_names(self) -> tuple[str, ...]:
        """The parameters that the script trains, and that the run has yet to add."""
        return tuple(self._unfrozen)

    def find_unfrozen(self, optimizers: Sequence[Any]) -> None:
        """Keep the values of the frozen parameters that the next step changes. If there are any, this call blocks."""
        names = [name for name, stored in self._frozen.items() if stored.tensor.requires_grad]
        if not names:
            return
        held = {id(tensor) for one in optimizers for group in one.param_groups for tensor in group["params"]}
        for name in names:
            if id(self._frozen[name].tensor) not in held:
                continue
            if problem := self._why_untrainable(name):
                # An error inside the optimizer's step could be taken for a crash, which is answered with a restart.
                self._untrainable = self._untrainable or UnsupportedError(f"{name!r} was unfrozen, but {problem}")
            else:
                self._set_unfrozen(name)

    def _set_unfrozen(self, name: str) -> None:
        stored = self._frozen.pop(name)
        self._unfrozen[name] = stored, stored.whole()

    def _why_untrainable(self, name: str) -> str | None:
        is_exported = self.adapter_names is None or name in self.adapter_names.values()
        if not is_exported or name in self._opaque_names:
            return (
                "the run stores neither an adapter's base model nor quantized weights. Make it trainable from the "
                "start, for example with modules_to_save, and give it a learning rate of 0 at first."
            )
        if self.gathering.size > 1 and isinstance(self._frozen[name], WholeTensor):
            return (
                "DDP averages only the gradients of parameters that were trainable when it wrapped the model. Freeze "
                "it in a Trainer callback's on_train_begin, or after accelerator.prepare with "
                "DistributedDataParallelKwargs(find_unused_parameters=True)."
            )
        return None

    def add(self, names: Iterable[str]) -> dict[str, Tensor]:
        """Make parameters trainable, and return the values that they had while frozen, on rank 0. This call blocks."""
        self._prepare_write()
        first_values = {}
        for name in names:
            if name in self._trainable:
                continue
            if name in self._frozen:  # The script has not reached that point yet.
                self._set_unfrozen(name)
            stored, value = self._unfrozen.pop(name)
            self._trainable[name] = stored if isinstance(stored, ZeroTensor) else CopiedTensor(stored, self._copies)
            self.trainable[name], self.shapes[name] = stored.tensor, stored.shape
            if value is not None:
                first_values[name] = value
        return first_values

    # ------------------------------------------------------------------------------------------------ one fragment

    def read(self, fragment: Fragment) -> Snapshot:
        """Take an asynchronous snapshot of a fragment. The weights may be modified as soon as this returns.

        Rank 0 must call ``result()`` on the snapshot, and the other ranks must not. They send their shards in the
        background, so they must stay alive until then. On CUDA this does not block the host, but an fp32 copy of the
        local shard (plus one full tensor with DeepSpeed) stays in GPU memory until the transfer completes.
        """
        self.undo_rescaling()
        tag = self.gathering.new_tag()
        rank = self.gathering.rank
        sizes = [rows.num_rows * region.row_size for _, rows, region in self._shipped(fragment, rank)]
        accelerator = accelerator_of(self._trainable[name].tensor for name in fragment.names)
        values = new_buffer(sum(sizes), pinned_for=accelerator)
        snapshot = self._snapshots.take(values, self._sources(fragment, torch.split(values, sizes)))
        if rank:
            if sizes:
                self.gathering.send(snapshot, tag)
            return Snapshot(_not_on_this_rank)
        if values.numel() == fragment.num_parameters:
            return snapshot
        return Snapshot(lambda: self._assemble(fragment, snapshot, tag))

    def _shipped(self, fragment: Fragment, rank: int) -> list[tuple[FragmentSlice, Rows, Region]]:
        """Return ``(slice, rows, region)`` for each range of rows that ``rank`` contributes to a gathered fragment."""
        regions = [(piece, self._trainable[piece.name].shipped.get(rank)) for piece in fragment.slices]
        return [
            (piece, Rows(*span), region)
            for piece, region in regions
            if region is not None and region.row_size
            for span in region.rows_within(piece.first_row, piece.last_row)
        ]

    def _sources(self, fragment: Fragment, targets: Iterable[Tensor]) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield ``(target, source)`` pairs for copying the local rows of a fragment."""
        remaining = iter(targets)
        for piece, rows in self._held_rows(fragment):
            stored = self._trainable[piece.name]
            source = stored.rows(rows)  # with DeepSpeed, a collective that every rank must join
            if self.gathering.rank in stored.shipped:
                yield next(remaining).view(source.shape), source

    def _assemble(self, fragment: Fragment, own: Snapshot, tag: int) -> Tensor:
        """Receive the shards of the other ranks on rank 0, and combine all shards into a flat fragment vector."""
        runs = [self._shipped(fragment, rank) for rank in range(self.gathering.size)]
        sizes = [[rows.num_rows * region.row_size for _, rows, region in found] for found in runs]
        values = new_buffer(fragment.num_parameters)
        for rank, found in enumerate(runs):
            parts = new_buffer(sum(sizes[rank])) if rank else own.result()
            if rank and found:
                self.gathering.receive(parts, rank, tag)
            for (piece, rows, region), part in zip(found, torch.split(parts, sizes[rank]), strict=True):
                region.place(_as_rows(values[slice(*_offsets(piece, rows))], piece), part)
        return values

    def add_(self, fragment: Fragment, correction: Tensor) -> None:
        """Add a flattened update to the weights of a fragment in place. The sum is computed in at least fp32."""
        with torch.no_grad():
            for live, part in self._changing(fragment, correction):
                live.add_(part)  # computed in the wider dtype of the two, then cast

    def write_(self, fragment: Fragment, value: Tensor, local_mix: float = 0.0) -> None:
        """Set the weights to ``local_mix * weights + (1 - local_mix) * value``."""
        with torch.no_grad():
            for live, part in self._changing(fragment, value):
                overwrite_(live, part, local_mix)

    def reset_(self, fragment: Fragment, value: Tensor) -> None:
        """Set the weights, and the optimizer's copies of them, to ``value``."""
        with torch.no_grad():
            self._prepare_write()
            for stored, rows, part in self._held(fragment, value):
                stored.reset(rows, stored.held.select(upload(part, stored.tensor.device)))

    def checksums(self) -> dict[str, int]:
        """Return a checksum of this rank's part of each trainable tensor. This waits for the device."""
        self.undo_rescaling()
        return {name: checksum(tensor) for name, tensor in self.trainable.items()}

    def copies(self) -> list[Tensor]:
        """Return the local shards of all weight copies in the optimizer state."""
        return [local_shard(copy.detach()) for stored in self._trainable.values() for copy in stored.copies]

    def held_spans(self, fragment: Fragment) -> list[tuple[int, int]]:
        """Return the ``(start, end)`` offsets, within the flattened fragment, of the rows stored on this rank.

        The ranges always cover entire rows. Methods that expect a flattened fragment also accept the concatenation of
        these ranges.
        """
        return [_offsets(piece, rows) for piece, rows in self._held_rows(fragment)]

    def _held_rows(self, fragment: Fragment) -> Iterator[tuple[FragmentSlice, Rows]]:
        for piece in fragment.slices:
            for rows in self._trainable[piece.name].held_rows(piece.first_row, piece.last_row):
                yield piece, rows

    def holds(self, fragment: Fragment, value: Tensor) -> bool:
        """Return whether the local shard of a fragment equals ``value`` up to rounding, without communication."""
        return all(stored.equals(rows, stored.held.select(part)) for stored, rows, part in self._held(fragment, value))

    @property
    def accelerator(self) -> torch.device | None:
        """The accelerator that holds the model, if any. Non-blocking copies to it require pinned memory."""
        return accelerator_of(stored.tensor for stored in self._trainable.values())

    @property
    def precision(self) -> str:
        """The half-precision dtypes to which updates are rounded, or ``"float32"`` if there are none."""
        dtypes = {stored.tensor.dtype for stored in self._trainable.values() if not stored.keeps_small_updates}
        return " and ".join(sorted(str(dtype).removeprefix("torch.") for dtype in dtypes)) or "float32"

    @property
    def stored(self) -> Mapping[str, Stored]:
        """The trainable parameters, with the part of each that this rank stores."""
        return self._trainable

    def _held(self, fragment: Fragment, flat: Tensor) -> Iterator[tuple[Stored, Rows, Tensor]]:
        """Split a flattened fragment into ``(tensor, rows, values)`` tuples, one for each local range of rows."""
        flat = flat.detach().to(torch.float32)
        spans = self.held_spans(fragment)
        if flat.numel() == fragment.num_parameters:
            parts = [flat[first:last] for first, last in spans]
        else:
            parts = list(torch.split(flat, [last - first for first, last in spans]))
        for (piece, rows), part in zip(self._held_rows(fragment), parts, strict=True):
            yield self._trainable[piece.name], rows, _as_rows(part, piece)

    def _changing(self, fragment: Fragment, flat: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield ``(weights, values)`` pairs for updating the local rows of a fragment in place from ``flat``."""
        self._prepare_write()
        for stored, rows, part in self._held(fragment, flat):
            with stored.changing(rows) as live:
                yield live, stored.held.select(upload(part, live.device))  # selecting on the host would copy

    # --------------------------------------------------------------------------------------------- auxiliary state

    def auxiliary_values(self) -> Iterator[tuple[str, Tensor]]:
        """Yield CPU copies of the frozen parameters and persistent buffers on rank 0, and nothing on other ranks.

        All ranks must exhaust the iterator. For PEFT models, only the adapters, the task heads and the running
        statistics are included.
        """
        for name, stored, _ in self._saved_auxiliary():
            whole = stored.whole()
            if whole is not None:
                yield name, whole

    def running(self) -> frozenset[str]:
        """Return the names of the saved buffers that are running statistics, such as those of batch norm."""
        return frozenset(name for name, _, is_running in self._saved_auxiliary() if is_running)

    def saved_names(self) -> set[str]:
        """Return the names of the frozen parameters and buffers that the run stores."""
        return {name for name, _, _ in self._saved_auxiliary()}

    def buffer_names(self) -> set[str]:
        """Return the names of the buffers that the run stores."""
        return self.saved_names() - self._frozen.keys()

    def auxiliary_tensors(self) -> dict[str, Stored]:
        """Return all frozen parameters and persistent buffers that the model has now, without reading them."""
        self.undo_rescaling()
        return {name: stored for name, stored, _ in self._all_auxiliary()}

    def run_tensors(self) -> dict[str, Stored]:
        """Return all tensors that the run stores, whether it trains them or not."""
        self.undo_rescaling()
        unfrozen = {name: stored for name, (stored, _) in self._unfrozen.items()}
        return {name: stored for name, stored, _ in self._saved_auxiliary()} | unfrozen | self._trainable

    def read_whole(self, names: Container[str]) -> dict[str, Tensor]:
        """Return CPU copies of some :meth:`run_tensors` on rank 0, and nothing on other ranks."""
        values = {name: stored.whole() for name, stored in self.run_tensors().items() if name in names}
        return {name: value for name, value in values.items() if value is not None}

    def read_auxiliary(self, tensors: Mapping[str, Stored]) -> Callable[[], dict[str, Tensor]]:
        """Take a snapshot of some :meth:`auxiliary_tensors`, like :meth:`read`. Only rank 0 calls the result."""
        return start_reading(tensors, self.gathering, self._snapshots)

    def changed_buffers(self) -> set[str]:
        """Return the saved buffers that differ in any value from when they were loaded. Only rank 0 finds them."""
        changed = set()
        for name, stored, is_running in self._saved_auxiliary():
            whole = None if is_running or name in self._frozen else self._to_hash(name, stored)
            if whole is not None and hash_tensor(whole, stored.shape).hex() != self._shared_digests.get(name):
                changed.add(name)
        return changed

    def load_buffers(self, content: bytes) -> None:
        """Load the exported model's changed buffers and frozen parameters from the bytes of a safetensors file."""
        if content:
            self.write_auxiliary(sorted(load(content).items()))

    def _saved_auxiliary(self) -> Iterator[tuple[str, Stored, bool]]:
        readable = (found for found in self._all_auxiliary() if found[0] not in self._opaque_names)
        if self.adapter_names is None:
            return readable
        wanted = {*self.adapter_names.values(), *self._head_names, *self._derived_names}
        return (found for found in readable if found[0] in wanted)

    def frozen_values(self) -> Iterator[tuple[str, Tensor, tuple[int, ...]]]:
        """Yield the name, values and shape of each frozen parameter and buffer on rank 0. All ranks must iterate.

        Running statistics are skipped, because they differ in a learner that resumes from its own checkpoint.
        """
        for name, stored, is_running in self._all_auxiliary():
            whole = None if is_running else self._to_hash(name, stored)
            if whole is not None:
                yield name, whole, stored.shape

    def auxiliary_digest(self) -> str:
        """Hash the :meth:`frozen_values` to identify the base model. Non-zero ranks return an empty string.

        For tensors that are uploaded to the syncer, only the name and shape are included (see :meth:`shared_digests`).
        Floating-point dtypes are ignored, because FSDP2 and DeepSpeed may upcast a bf16 checkpoint to fp32.
        """
        shared = self.saved_names()
        identities, derived = {}, {}
        for name, whole, shape in self.frozen_values():
            identities[name] = hashed = hash_tensor(whole, shape)
            if name in self._derived_names:
                derived[name] = hashed
            if name in shared:
                self._shared_digests[name] = hashed.hex()
                identities[name] = repr(shape).encode()
                self.frozen_tensors[name] = FrozenTensor(name, shape)
            else:
                self.frozen_tensors[name] = describe_frozen(name, whole, shape, hashed)
        self.digest_alias = digest_alias(identities, derived)
        return "" if self.gathering.rank else combined_digest(identities)

    def shared_digests(self) -> dict[str, str]:
        """Return the hash of each frozen tensor that the syncer stores. Call :meth:`auxiliary_digest` first."""
        return dict(self._shared_digests)

    def write_auxiliary(self, values: Iterable[tuple[str, Tensor]]) -> None:
        """Overwrite frozen parameters and buffers by name. All ranks must pass the same unsharded tensors."""
        self._prepare_write()
        tensors = self.auxiliary_tensors()
        for name, value in values:
            # The learner has warned about a tensor that training has resized.
            if name not in tensors or value.shape != tensors[name].shape:
                continue
            with torch.no_grad():
                _load(name, tensors[name], value)
            if name in self._shared_digests and name not in self._frozen:
                loaded = value.to(tensors[name].tensor.dtype)
                self._shared_digests[name] = hash_tensor(loaded, tensors[name].shape).hex()

    def _to_hash(self, name: str, stored: Stored) -> Tensor | None:
        if name in self._opaque_names:
            return None if self.gathering.rank else inner_bytes(local_shard(stored.tensor))
        if isinstance(stored, WholeTensor) and type(stored.tensor) in (Tensor, nn.Parameter):
            return None if self.gathering.rank else stored.tensor
        return stored.whole()

    def _all_auxiliary(self) -> list[tuple[str, Stored, bool]]:
        """Return ``(name, tensor, is_running_stat)`` for frozen parameters and persistent buffers, in name order."""
        found: list[tuple[str, Stored, bool]] = []
        current, buffers = self._walk.tensors()
        for name, stored in self._frozen.items():
            # A script may assign a new parameter instead of updating the old one.
            is_replaced = isinstance(stored, WholeTensor) and current.get(name, stored.tensor) is not stored.tensor
            found.append((name, _stored(name, current[name], self.gathering) if is_replaced else stored, False))
        for name, tensor, module in buffers:
            found.append((name, _stored(name, tensor, self.gathering), isinstance(module, _NormBase)))
        return sorted(found, key=lambda item: item[0])

    # ------------------------------------------------------------------------------------------------------ checks

    def _adapter_names(self) -> Mapping[str, str] | None:
        names = adapter_file_names(self.model)
        if names is None:
            return None
        return {_canonical(in_file): _canonical(name) for in_file, name in names.items()}

    def _check_opaque_tensors(self) -> None:
        if not self._opaque_names or self.adapter_names is not None:
            return
        problem = (
            f"{len(self._opaque_names)} frozen tensors cannot be dequantized (the first: {min(self._opaque_names)!r}), "
            "so RUN_DIR/model"
        )
        # `from_pretrained` initializes missing tensors at random, whereas `load_state_dict` raises an error.
        if hasattr(self.model, "from_pretrained") and not self.adapters:
            raise UnsupportedError(
                f"{problem} would load with random values in their place. Train a PEFT adapter, with the modules that "
                "you train now in modules_to_save, or choose a quantization that can be dequantized."
            )
        warnings.warn(
            f"{problem} will lack them. Load it into the quantized model with strict=False.",
            DiLoCoWarning,
            stacklevel=3,
        )


def _load(name: str, stored: Stored, value: Tensor) -> None:
    """Load a frozen tensor or a buffer. A quantized one may be read-only, and must then have that value already."""
    if not is_wrapper(local_shard(stored.tensor)):
        stored.load(value)
    elif not stored.holds(value):
        try:
            stored.load(value)
        except Exception as error:
            raise UnsupportedError(
                f"The frozen tensor {name!r} differs from the run's, and its class cannot load other values. Load the "
                "same model on every learner, and quantize it in the same way."
            ) from error


def _offsets(piece: FragmentSlice, rows: Rows) -> tuple[int, int]:
    """Return the start and end offsets of the given rows within the flattened fragment."""
    row_size = math.prod(piece.shape[1:])
    first = piece.offset + (rows.first - piece.first_row) * row_size
    return first, first + rows.num_rows * row_size


def _as_rows(values: Tensor, piece: FragmentSlice) -> Tensor:
    return values.view((-1, *piece.shape[1:]) if piece.shape else ())


def _not_on_this_rank() -> Tensor:
    raise AssertionError("what is read is on rank 0 only")


def _canonical(name: str) -> str:
    for prefix in _WRAPPER_PREFIXES:
        name = name.replace(prefix, "")
    return name


def _unwrapped(model: nn.Module) -> nn.Module:
    """Remove DDP, DataParallel, DeepSpeed and ``torch.compile`` wrappers."""
    while True:
        if isinstance(model, DistributedDataParallel | DataParallel):
            model = model.module
        elif isinstance(getattr(model, "_orig_mod", None), nn.Module):
            model = model._orig_mod  # type: ignore[assignment]
        elif type(model).__module__.startswith("deepspeed."):
            check_engine(model)
            model = model.module  # type: ignore[assignment]
        else:
            break
    if any(isinstance(module, FullyShardedDataParallel) for module in model.modules()):
        raise UnsupportedError(
            "the model is wrapped by FSDP version 1, which is not supported. Use version 2: `fsdp_version: 2` in the "
            'file for `accelerate launch`, or TrainingArguments(fsdp=True, fsdp_config={"version": 2}).'
        )
    return model


def _stored(name: str, tensor: Tensor, gathering: Gathering, copies: Copies | None = None) -> Stored:
    if tensor.is_meta:
        raise UnsupportedError(f"{name!r} is on the meta device and has no values. Load the weights before training.")
    if tensor.requires_grad and tensor.dtype not in (torch.float64, torch.float32, *LOW_PRECISION):
        raise UnsupportedError(
            f"Trainable parameter {name!r} is {tensor.dtype}. Use float64, float32, bfloat16 or float16."
        )
    if is_zero(tensor):
        return ZeroTensor(name, tensor, gathering)
    of = ShardedTensor(name, tensor, gathering) if isinstance(tensor, DTensor) else WholeTensor(tensor, gathering)
    return CopiedTensor(of, copies) if copies is not None and tensor.requires_grad else of
