"""Refuses to save weights that lack the training which their process has missed.

A process that joins mid-run replaces its initial weights with the run's. A copy that the script has made before, such
as a moving average, keeps a part of the initial ones. That part is measured on the first rows of each tensor:

    saved = initial + of_missed * (joined - initial) + of_own * (final - joined) + residual

An average of this process's own steps has all of the missed training. Edits such as pruning are not measured.

What the script saves as its model must have that training. Besides its model, it may save any weights, such as the
initial ones, an earlier checkpoint or a teacher. Those are refused only if they mix the initial weights with the steps
of this process, which a script without a restart cannot have meant.
"""

import functools
import threading
import weakref
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple, NoReturn

import torch
from torch import Tensor, nn

from hf_diloco.errors import UnsupportedError
from hf_diloco.integrations.shared.overrides import Override
from hf_diloco.integrations.shared.saving.weight_edits import is_edit
from hf_diloco.learner.model.stored import is_plain, local_shard
from hf_diloco.protocol.schedule import LENGTH_TOLERANCE

_MIN_ROWS = 8
_MIN_VALUES = 1 << 14  # of each tensor, so that even a small change alters the order of some
_MIN_OF_MISSED = 0.95
_NEGLIGIBLE_SHARE = 1e-6
# The bounds of of_own / of_missed. It is 0 for an earlier checkpoint, and 1 for a mix of initial and final weights.
_MIN_OWN_RATIO, _MAX_OWN_RATIO = 0.1, 0.98

Weights = nn.Module | Mapping[str, Any]

_thread = threading.local()  # `ended` is the thread's latest training, if it has ended and has missed steps.


class _Mix(NamedTuple):
    """The terms of the module's equation."""

    of_missed: float = 1.0
    of_own: float = 1.0
    is_near_path: bool = False  # The residual is no larger than that of an average of the process's steps.
    is_initial: bool = False


class MissedTraining:
    """Follows the trained weights of one rank, without communication. Create it before joining the run."""

    def __init__(self, model: nn.Module) -> None:
        stop_checking_copies()
        self._model = weakref.ref(model)
        self._initial = _first_rows({name: one for name, one in model.named_parameters() if one.requires_grad})
        self._joined: dict[str, Tensor] = {}
        self._final: dict[str, Tensor] = {}
        self._num_missed_steps = self._num_other_steps = 0

    def record_join(self, num_missed_steps: int) -> None:
        """Remember the weights that the run has given the model."""
        self._num_missed_steps = num_missed_steps
        if num_missed_steps:
            self._joined = self._read()

    def record_end(self, global_step: int) -> None:
        """Remember the weights with which training ends, and check the saves that follow."""
        if self._num_missed_steps > LENGTH_TOLERANCE * global_step:
            self._final = self._read()
            self._num_other_steps = global_step - self._num_missed_steps
            _thread.ended = self
            _override_torch_save()

    def check(self, weights: Weights | None) -> None:
        """Raise ``UnsupportedError`` if a model lacks the missed training. ``None`` stands for the trained one."""
        if not self._final:
            return
        mix = self._fit(self._read() if weights is None else _first_rows(weights))
        # After some steps, an average would have moved.
        is_reference = weights is not None and mix.is_initial and self._num_other_steps > 1
        if mix.of_missed < _MIN_OF_MISSED and not is_reference:
            self._refuse(mix)

    def check_copies(self, saved: object) -> None:
        """Raise ``UnsupportedError`` if an object holds a mix of the initial weights and this process's steps."""
        for weights in self._weights_in(saved):
            mix = self._fit(_first_rows(weights))
            if not (mix.is_near_path and _NEGLIGIBLE_SHARE < mix.of_missed < _MIN_OF_MISSED):
                continue
            own_ratio = mix.of_own / mix.of_missed
            # The average of a single step is also a mix of the initial and final weights.
            if own_ratio > _MIN_OWN_RATIO and (own_ratio < _MAX_OWN_RATIO or self._num_other_steps == 1):
                self._refuse(mix)

    def _weights_in(self, saved: object, depth: int = 3) -> Iterator[Weights]:
        """Yield the models, state dicts and lists of parameters in an object, such as a checkpoint."""
        if isinstance(saved, nn.Module):
            yield saved
        elif isinstance(saved, list | tuple):
            matrices = (one for one in saved if torch.is_tensor(one) and _is_readable(local_shard(one)))
            yield dict(zip(self._initial, matrices, strict=False))
        elif isinstance(saved, Mapping) and depth:
            yield {name: value for name, value in saved.items() if plain_name(str(name)) in self._initial}
            for value in saved.values():
                yield from self._weights_in(value, depth - 1)

    def _refuse(self, mix: _Mix) -> NoReturn:
        raise UnsupportedError(
            f"These weights were not saved, because they lack about {min(1 - mix.of_missed, 1):.0%} of the "
            f"{self._num_missed_steps:,} steps that the run took before this process joined it. A moving average "
            "does so after a restart. Use the run's model in RUN_DIR/model, or save the model without loading the "
            "average. To make an average follow a restart, create it after the first training step."
        )

    def _fit(self, saved: Mapping[str, Tensor]) -> _Mix:
        equations, squared_rounding = [], 0.0
        for name, values in saved.items():
            blocks = self._initial.get(name), self._joined.get(name), self._final.get(name)
            usable = [block.float() for block in blocks if block is not None and block.shape == values.shape]
            if len(usable) == len(blocks) and not is_edit(usable[-1], values.float()):
                initial, joined, final = usable
                change = values.float() - initial.to(values.dtype).float()
                equations.append(torch.stack([joined - initial, final - joined, change]).flatten(1).T)
                squared_rounding += float(torch.finfo(values.dtype).eps / 4 * values.float().norm()) ** 2
        if not equations:
            return _Mix()
        system = torch.cat(equations).double().nan_to_num(0, 0, 0)
        directions, change = system[:, :2], system[:, 2:]
        solution = torch.linalg.lstsq(directions, change).solution
        of_missed, of_own = solution.flatten().tolist()
        residual = float((directions @ solution - change).norm())
        max_residual = of_missed * float(directions[:, 1].norm()) + squared_rounding**0.5
        return _Mix(of_missed, of_own, is_near_path=residual <= max_residual, is_initial=not change.any())

    def _read(self) -> dict[str, Tensor]:
        model = self._model()
        return {} if model is None else _first_rows(model)


def check_copies(saved: object) -> None:
    """Call :meth:`MissedTraining.check_copies` for the training that has last ended in this thread."""
    if ended := getattr(_thread, "ended", None):
        ended.check_copies(saved)


def stop_checking_copies() -> None:
    """Forget this thread's last training, because later weights are those of another."""
    _thread.ended = None


@functools.cache
def _override_torch_save() -> None:
    Override(torch, "save", _torch_save)


def _torch_save(original: Callable[..., None], obj: object, *args: Any, **kwargs: Any) -> None:
    check_copies(obj)
    original(obj, *args, **kwargs)


def _first_rows(weights: Weights) -> dict[str, Tensor]:
    named = dict(weights.named_parameters()) if isinstance(weights, nn.Module) else weights
    shards = {str(name): local_shard(value) for name, value in named.items() if torch.is_tensor(value)}
    return {plain_name(name): _rows_of(shard) for name, shard in shards.items() if _is_readable(shard)}


def _is_readable(shard: Tensor) -> bool:
    return is_plain(shard) and shard.is_floating_point() and shard.dim() > 1 and shard.numel() > 0 and not shard.is_meta


def _rows_of(shard: Tensor) -> Tensor:
    num_rows = max(_MIN_ROWS, _MIN_VALUES // shard[0].numel())
    return shard.detach()[:num_rows].to("cpu", copy=True)


def plain_name(name: str) -> str:
    """Remove the parts of a parameter's name that wrappers add, and the adapter name that PEFT omits when saving."""
    wrappers = "module", "_orig_mod", "_fsdp_wrapped_module", "_checkpoint_wrapped_module", "default"
    return ".".join(part for part in name.split(".") if part not in wrappers)
