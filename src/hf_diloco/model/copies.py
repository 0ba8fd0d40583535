"""Copies of the weights that an optimizer keeps: a merge that does not reach them is undone by the next step."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from hf_diloco.model.stored import Rows, Stored

_LOOKED_AT = 1024  # values of a tensor, to tell whether it is a copy of the weights


class Copies:
    """Finds them in an optimizer's state, if it is one of torch's kind."""

    def __init__(self, optimizer: object) -> None:
        self._optimizer = optimizer if isinstance(optimizer, torch.optim.Optimizer) else None
        groups = self._optimizer.param_groups if self._optimizer is not None else []
        self._groups = {id(tensor): index for index, group in enumerate(groups) for tensor in group["params"]}
        self._masters: set[str] | None = None  # keys of the state; known after the first step

    def of(self, tensor: Tensor) -> list[Tensor]:
        """Those of this parameter, whole or sharded as it is."""
        state = self._optimizer.state.get(tensor) if self._optimizer is not None else None
        if not state:
            return []
        if self._is_schedule_free(tensor):
            return [state["z"]] if "z" in state else []
        if self._masters is None:
            self._masters = self._find_masters()
        return [state[key] for key in self._masters if key in state]

    def toward_average(self, tensor: Tensor) -> tuple[Tensor, float] | None:
        """Of a schedule-free optimizer that trains: z, and how far toward it x is from y, which is the parameter."""
        copies = self.of(tensor)
        if not copies or not self._is_schedule_free(tensor) or not self._group(tensor)["train_mode"]:
            return None
        group = self._group(tensor)
        beta = group["momentum"] if "momentum" in group else group["betas"][0]
        return copies[0], 1 - 1 / beta

    def _group(self, tensor: Tensor) -> dict[str, Any]:
        assert self._optimizer is not None
        return self._optimizer.param_groups[self._groups[id(tensor)]]  # by its place: loading a state replaces groups

    def _is_schedule_free(self, tensor: Tensor) -> bool:
        return id(tensor) in self._groups and "train_mode" in self._group(tensor)

    def _find_masters(self) -> set[str]:
        """State that is equal to the weights after a step, up to their precision. Gradients and moments never are."""
        assert self._optimizer is not None
        found: dict[str, bool] = {}
        for tensor in (tensor for group in self._optimizer.param_groups for tensor in group["params"]):
            for key, value in self._optimizer.state.get(tensor, {}).items():
                is_alike = torch.is_tensor(value) and value.shape == tensor.shape and value.dim() > 0  # `step` has none
                if is_alike and found.get(key, True):
                    live = _first(tensor)
                    copy = _first(value)
                    if bool(live.any()):  # weights of zero are equal to moments of zero
                        precision = torch.finfo(tensor.dtype).eps
                        found[key] = torch.allclose(live, copy.to(live.device), rtol=precision, atol=0.0)
        return {key for key, is_copy in found.items() if is_copy}


class CopiedTensor(Stored):
    """A tensor of the model of which an optimizer may keep copies: what is added to it is added to them as well.

    Schedule-free optimizers (arXiv 2405.15682) train the model at y = beta x + (1 - beta) z, keep z, and show x, the
    average over the run, after their ``eval()``. It is x that is read and written here.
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
        """Those that an optimizer keeps in its state."""
        return self._copies.of(self.tensor)

    def rows(self, rows: Rows) -> Tensor:
        """A view; of a schedule-free optimizer that trains, x, which is computed."""
        live = self._stored.rows(rows)
        toward = self._copies.toward_average(self.tensor)
        return live if toward is None else live.lerp(self._rows_of(toward[0], rows), toward[1])

    @contextmanager
    def changing(self, rows: Rows) -> Iterator[Tensor]:
        """The rows; what has changed when the context ends is carried over to the copies."""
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
        """Copies and all: y = x = z."""
        for tensor in (self.tensor, *self._copies.of(self.tensor)):
            self._rows_of(tensor, rows).copy_(values)

    def equals(self, rows: Rows, values: Tensor) -> bool:
        """Up to the rounding of what is computed."""
        if self._copies.toward_average(self.tensor) is None:
            return self._stored.equals(rows, values)
        live = self.rows(rows)
        precision = 8 * torch.finfo(live.dtype).eps
        return torch.allclose(live.float(), values.to(live.device), rtol=precision, atol=precision)

    def whole(self) -> Tensor | None:
        return self._stored.whole()

    def _rows_of(self, tensor: Tensor, rows: Rows) -> Tensor:
        return self._stored.beside(tensor).rows(rows)


def _first(tensor: Tensor) -> Tensor:
    local = tensor.to_local() if isinstance(tensor, DTensor) else tensor
    return local.detach().reshape(-1)[:_LOOKED_AT].float()
