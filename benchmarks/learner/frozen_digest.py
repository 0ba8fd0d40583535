"""Measure how long a LoRA learner takes to hash its frozen weights, relative to copying them in memory.

    python benchmarks/learner/frozen_digest.py [--millions 100]

Times are the best CPU time of five runs on one thread. The exit code is 1 if hashing takes more than three times as
long as copying.
"""

from __future__ import annotations

import argparse
import sys
import time
import timeit

import torch

from hf_diloco.model.parameters import ModelParameters

NUM_TENSORS = 8
MAX_COPIES = 3


def measure(dtype: torch.dtype, num_parameters: int) -> float:
    """Print the hashing time, and return it as a multiple of the time needed to copy the same tensors."""
    frozen = [torch.rand(num_parameters // NUM_TENSORS).to(dtype) for _ in range(NUM_TENSORS)]
    targets = [tensor.clone() for tensor in frozen]  # no page faults during the copy
    model = torch.nn.ParameterList([torch.ones(1), *(torch.nn.Parameter(one, requires_grad=False) for one in frozen)])

    def copy() -> None:
        for target, tensor in zip(targets, frozen, strict=True):
            target.copy_(tensor)

    copying, hashing = (
        min(timeit.repeat(work, timer=time.process_time, repeat=5, number=1)) / num_parameters
        for work in (copy, ModelParameters(model).constants_digest)
    )
    print(
        f"{dtype}: {hashing * 1e9:.2f} ns per parameter, {hashing / copying:.1f} copies; "
        f"{hashing * 7e9:.1f} s extrapolated to 7 B parameters"
    )
    return hashing / copying


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--millions", type=float, default=100, help="frozen parameters, in millions")
    options = parser.parse_args()
    torch.set_num_threads(1)
    copies = [measure(dtype, round(options.millions * 1e6)) for dtype in (torch.bfloat16, torch.float32)]
    sys.exit(max(copies) > MAX_COPIES)


if __name__ == "__main__":
    main()
