"""Provides a view of the global model's fragments as a mapping from parameter names to tensors."""

import math
from collections.abc import Callable, Iterator, Mapping

import torch
from torch import Tensor

from hf_diloco.core.fragments import FragmentLayout, FragmentSlice
from hf_diloco.core.memory import new_buffer


class PublishedTensors(Mapping[str, Tensor]):
    """A mapping that looks up each tensor in its fragments on access, to avoid copying the whole model at once.

    A tensor that lies in one fragment shares its memory. Use :meth:`copy` to change the tensors, or to keep them
    while merges continue.

    ``read`` is a callback that returns a fragment as a flat fp32 tensor, which may be memory-mapped.
    """

    def __init__(self, layout: FragmentLayout, read: Callable[[int], Tensor]) -> None:
        self.shapes = layout.shapes
        self._read = read
        self._slices: dict[str, list[tuple[int, FragmentSlice]]] = {name: [] for name in layout.shapes}
        for fragment in layout.fragments:
            for part in fragment.slices:
                self._slices[part.name].append((fragment.index, part))

    def __getitem__(self, name: str) -> Tensor:
        if len(self._slices[name]) != 1:
            return self._assemble(name)
        values = self._values(*self._slices[name][0])
        # This gives the view a storage of its own. Transformers takes tensors with a common storage for tied ones.
        return torch.from_numpy(values.numpy()).view(tuple(self.shapes[name]))

    def copy(self) -> dict[str, Tensor]:
        """Return all tensors, in memory of their own."""
        return {name: self._assemble(name) for name in self}

    def _assemble(self, name: str) -> Tensor:
        shape = tuple(self.shapes[name])
        tensor = new_buffer(math.prod(shape)).view(shape)
        for index, part in self._slices[name]:
            rows = tensor.view(1) if tensor.dim() == 0 else tensor[part.first_row : part.last_row]
            rows.copy_(self._values(index, part).view(rows.shape))
        return tensor

    def _values(self, fragment_index: int, part: FragmentSlice) -> Tensor:
        return self._read(fragment_index)[part.offset : part.offset + part.num_parameters]

    def __contains__(self, name: object) -> bool:
        return name in self.shapes

    def __iter__(self) -> Iterator[str]:
        return iter(self.shapes)

    def __len__(self) -> int:
        return len(self.shapes)
