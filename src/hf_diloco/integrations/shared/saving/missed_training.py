"""Refuses to save weights that lack the training which their process has missed.

A process that joins mid-run replaces its initial weights with the run's. A copy that the script has made before, such
as a moving average, keeps a part of the initial ones. That part is measured on the first rows of each tensor:

    saved - final = a * (joined - final) + share * (initial - joined)

An average of this process's own steps has only the first term. Edits such as pruning are not measured.
"""

import weakref
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from hf_diloco.errors import UnsupportedError
from hf_diloco.integrations.shared.saving.weight_edits import is_edit
from hf_diloco.learner.model.stored import is_plain, local_shard
from hf_diloco.protocol.schedule import LENGTH_TOLERANCE

_MIN_ROWS = 8
_MIN_VALUES = 1 << 14  # of each tensor, so that even a small change alters the order of some
_MAX_INITIAL_SHARE = 0.05

Weights = nn.Module | Mapping[str, Any]


class MissedTraining:
    """Follows the trained weights of one rank, without communication. Create it before joining the run."""

    def __init__(self, model: nn.Module) -> None:
        self._model = weakref.ref(model)
        self._initial = _first_rows({name: one for name, one in model.named_parameters() if one.requires_grad})
        self._joined: dict[str, Tensor] = {}
        self._final: dict[str, Tensor] = {}
        self._num_missed_steps = 0

    def record_join(self, num_missed_steps: int) -> None:
        """Remember the weights that the run has given the model."""
        self._num_missed_steps = num_missed_steps
        if num_missed_steps:
            self._joined = self._read()

    def record_end(self, global_step: int) -> None:
        """Remember the weights with which training ends, and check the saves that follow."""
        if self._num_missed_steps > LENGTH_TOLERANCE * global_step:
            self._final = self._read()

    def check(self, weights: Weights | None) -> None:
        """Raise ``UnsupportedError`` if weights lack the missed training. ``None`` stands for the trained model."""
        if not self._final:
            return
        share = self._initial_share(self._read() if weights is None else _first_rows(weights))
        if share > _MAX_INITIAL_SHARE:
            raise UnsupportedError(
                f"These weights were not saved, because they lack about {min(share, 1):.0%} of the "
                f"{self._num_missed_steps:,} steps that the run took before this process joined it. A moving average "
                "does so after a restart. Use the run's model in RUN_DIR/model, or save the model without loading the "
                "average. To make an average follow a restart, create it after the first training step."
            )

    def _initial_share(self, saved: Mapping[str, Tensor]) -> float:
        equations = []
        for name, final in self._final.items():
            blocks = self._initial.get(name), self._joined.get(name), saved.get(name)
            usable = [block for block in blocks if block is not None and block.shape == final.shape]
            if len(usable) == len(blocks) and not is_edit(final, saved[name]):
                initial, joined, values = usable
                equations.append(torch.stack([joined - final, initial - joined, values - final]).flatten(1).T)
        if not equations:
            return 0.0
        system = torch.cat(equations).double().nan_to_num(0, 0, 0)
        return float(torch.linalg.lstsq(system[:, :2], system[:, 2:]).solution[1])

    def _read(self) -> dict[str, Tensor]:
        model = self._model()
        return {} if model is None else _first_rows(model)


def _first_rows(weights: Weights) -> dict[str, Tensor]:
    named = dict(weights.named_parameters()) if isinstance(weights, nn.Module) else weights
    shards = {str(name): local_shard(value) for name, value in named.items() if torch.is_tensor(value)}
    return {plain_name(name): _rows_of(shard) for name, shard in shards.items() if _is_readable(shard)}


def _is_readable(shard: Tensor) -> bool:
    return is_plain(shard) and shard.is_floating_point() and shard.dim() > 1 and shard.numel() > 0 and not shard.is_meta


def _rows_of(shard: Tensor) -> Tensor:
    num_rows = max(_MIN_ROWS, _MIN_VALUES // shard[0].numel())
    return shard.detach()[:num_rows].to("cpu", torch.float32, copy=True)


def plain_name(name: str) -> str:
    """Remove the parts of a parameter's name that wrappers add, and the adapter name that PEFT omits when saving."""
    wrappers = "module", "_orig_mod", "_fsdp_wrapped_module", "_checkpoint_wrapped_module", "default"
    return ".".join(part for part in name.split(".") if part not in wrappers)
