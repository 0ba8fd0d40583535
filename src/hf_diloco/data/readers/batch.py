"""The batches that readers yield."""

from __future__ import annotations

from typing import Any, NamedTuple

from hf_diloco.core.spans import Spans


class Batch(NamedTuple):
    """The model inputs for one rank, and the dataset positions of the whole batch across ranks."""

    inputs: Any
    epoch: int
    spans: Spans
    num_padded: int
