"""Provides a view of the global model's fragments as a mapping from parameter names to tensors."""

from collections.abc import Callable, Iterator, Mapping

import torch
from torch import Tensor

from hf_diloco.core.fragments import FragmentLayout, FragmentSlice


class PublishedTensors(Mapping[str, Tensor]):
    """A mapping that assembles each tensor from its fragments on access, to avoid copying the whole model at once.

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
        tensor = torch.empty(tuple(self.shapes[name]))
        for index, part in self._slices[name]:
            rows = tensor.view(1) if tensor.dim() == 0 else tensor[part.first_row : part.last_row]
            rows.copy_(self._read(index)[part.offset : part.offset + part.num_parameters].view(rows.shape))
        return tensor

    def __contains__(self, name: object) -> bool:
        return name in self.shapes

    def __iter__(self) -> Iterator[str]:
        return iter(self.shapes)

    def __len__(self) -> int:
        return len(self.shapes)
