"""Keeps the optimizer's copies of the weights in sync with the model, so that the next step does not revert a merge."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from hf_diloco.learner.model.stored import Rows, Stored
from hf_diloco.learner.model.subclasses import local_values

_SAMPLE_SIZE = 1024  # values compared to tell whether a tensor is a copy of the weights


class Copies:
    """Finds copies of the weights in the state of a ``torch.optim.Optimizer``."""

    def __init__(self, optimizer: object) -> None:
        self._optimizer = optimizer if isinstance(optimizer, torch.optim.Optimizer) else None
        groups = self._optimizer.param_groups if self._optimizer is not None else []
        self._groups = {id(tensor): index for index, group in enumerate(groups) for tensor in group["params"]}
        self._masters: set[str] | None = None  # keys of the state; known after the first step

    def of(self, tensor: Tensor) -> list[Tensor]:
        """Return the optimizer's copies of a parameter. They are sharded the same way as the parameter."""
        state = self._optimizer.state.get(tensor) if self._optimizer is not None else None
        if not state:
            return []
        if self._is_schedule_free(tensor):
            return [state["z"]] if "z" in state else []
        if self._masters is None:
            self._masters = self._find_masters()
        return [state[key] for key in self._masters if key in state]

    def toward_average(self, tensor: Tensor) -> tuple[Tensor, float] | None:
        """Return the ``torch.lerp`` arguments for computing a schedule-free optimizer's averaged weights, if any."""
        copies = self.of(tensor)
        if not copies or not self._is_schedule_free(tensor) or not self._group(tensor)["train_mode"]:
            return None
        group = self._group(tensor)
        beta = group["momentum"] if "momentum" in group else group["betas"][0]
        return copies[0], 1 - 1 / beta  # in training mode, the average is lerp(tensor, z, 1 - 1 / beta)

    def _group(self, tensor: Tensor) -> dict[str, Any]:
        assert self._optimizer is not None
        return self._optimizer.param_groups[self._groups[id(tensor)]]  # by index: loading a state replaces the groups

    def _is_schedule_free(self, tensor: Tensor) -> bool:
        return id(tensor) in self._groups and "train_mode" in self._group(tensor)

    def _find_masters(self) -> set[str]:
        """Find the optimizer state keys that store master weights, by comparing their values with the weights."""
        assert self._optimizer is not None
        found: dict[str, bool] = {}
        for tensor in (tensor for group in self._optimizer.param_groups for tensor in group["params"]):
            for key, value in self._optimizer.state.get(tensor, {}).items():
                is_alike = torch.is_tensor(value) and value.shape == tensor.shape and value.dim() > 0  # skips `step`
                if is_alike and found.get(key, True):
                    live = _sample(tensor)
                    copy = _sample(value)
                    if live is None or copy is None:
                        found[key] = False
                    elif bool(live.any()):  # zero weights would match zero moments
                        precision = torch.finfo(tensor.dtype).eps
                        found[key] = torch.allclose(live, copy.to(live.device), rtol=precision, atol=0.0)
        return {key for key, is_copy in found.items() if is_copy}


class CopiedTensor(Stored):
    """Wraps a parameter so that every update is also applied to its copies in the optimizer state.

    Schedule-free optimizers (arXiv 2405.15682) compute gradients at ``y = beta * x + (1 - beta) * z``, where ``z`` is
    in the optimizer state and ``x`` is the average used for evaluation. For these, reads and writes operate on ``x``.
    """

    def __init__(self, stored: Stored, copies: Copies) -> None:
        self.tensor = stored.tensor
        self.shape = stored.shape
        self.held = stored.held
        self.shipped = stored.shipped
        self._stored = stored
        self._copies = copies

    @property
    def copies(self) -> list[Tensor]:
        return self._copies.of(self.tensor)

    def rows(self, rows: Rows) -> Tensor:
        """Return the given rows, using the averaged weights if a schedule-free optimizer is in training mode."""
        live = self._stored.rows(rows)
        toward = self._copies.toward_average(self.tensor)
        return live if toward is None else live.lerp(self._rows_of(toward[0], rows), toward[1])

    @contextmanager
    def changing(self, rows: Rows) -> Iterator[Tensor]:
        """Yield rows for an in-place update, then apply the same change to the optimizer's copies."""
        live = self._stored.rows(rows)
        copies = self._copies.of(self.tensor)
        if not copies:
            yield live
            return
        before = self.rows(rows).to(torch.promote_types(live.dtype, torch.float32))
        changed = before.clone()
        yield changed
        change = changed - before
        for copy in copies:
            self._rows_of(copy, rows).add_(change.to(copy.device))
        if self._copies.toward_average(self.tensor) is None:
            live.copy_(changed)
        else:
            live.add_(change)

    def reset(self, rows: Rows, values: Tensor) -> None:
        """Overwrite the given rows in both the parameter and the optimizer's copies."""
        for tensor in (self.tensor, *self._copies.of(self.tensor)):
            self._rows_of(tensor, rows).copy_(values)

    def equals(self, rows: Rows, values: Tensor) -> bool:
        """Return whether the rows equal ``values``, with a rounding tolerance for schedule-free averages."""
        if self._copies.toward_average(self.tensor) is None:
            return self._stored.equals(rows, values)
        live = self.rows(rows)
        precision = 8 * torch.finfo(live.dtype).eps
        return torch.allclose(live.float(), values.to(live.device), rtol=precision, atol=precision)

    def whole(self) -> Tensor | None:
        return self._stored.whole()

    def _rows_of(self, tensor: Tensor, rows: Rows) -> Tensor:
        return self._stored.beside(tensor).rows(rows)


def _sample(tensor: Tensor) -> Tensor | None:
    values = local_values(tensor)
    return None if values is None else values.reshape(-1)[:_SAMPLE_SIZE].float()
