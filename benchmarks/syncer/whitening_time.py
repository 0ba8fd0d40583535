"""Times the whitening of a Llama layer's matrices on one core, against the two products Y Yᵀ and M Y of their blocks.

python benchmarks/syncer/whitening_time.py --width 2048
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor

from hf_diloco.algorithm.damping import Damping
from hf_diloco.algorithm.orthogonalize import wide_matrices
from hf_diloco.algorithm.rules.default import MIN_RATE_FACTOR
from hf_diloco.algorithm.whitening import whiten_
from hf_diloco.core.fragments import Fragment, FragmentLayout

NUM_REPEATS = 2


def multiply(step: Tensor, fragment: Fragment, block_rows: int) -> None:
    """Compute only the two products of each block."""
    for part in fragment.slices:
        (matrix,) = wide_matrices(step, part)
        for block in matrix.split(block_rows):
            torch.mm(torch.mm(block, block.T), block)


def nanoseconds(action: Callable[[Tensor, Fragment], None], fragment: Fragment) -> float:
    """Return the CPU time per parameter of the fastest repeat."""
    times = []
    for _ in range(NUM_REPEATS):
        step = torch.randn(fragment.num_parameters)
        started = time.process_time()
        action(step, fragment)
        times.append(time.process_time() - started)
    return 1e9 * min(times) / fragment.num_parameters


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--width", type=int, default=2048)
    width = parser.parse_args().width
    torch.set_num_threads(1)
    inner = width * 11 // 4
    shapes = {"attention": (width, width), "up": (inner, width), "down": (width, inner)}
    (fragment,) = FragmentLayout.build(shapes, 1).fragments
    for num_blocks in (64, 16, 4, 1):
        rows = max(width // num_blocks, 1)
        whitening = nanoseconds(partial(whiten_, damping=Damping(MIN_RATE_FACTOR, rows)), fragment)
        products = nanoseconds(partial(multiply, block_rows=rows), fragment)
        print(f"{rows} rows: {whitening:.1f} ns per parameter, {whitening / products:.2f} times the products")


if __name__ == "__main__":
    main()
