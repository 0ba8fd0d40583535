"""Compiled kernels that speed up ``algorithm.arithmetic``, and the logic that selects an implementation.

| Module | Purpose |
|---|---|
| ``fused`` | Checks operands and divides fragments into tasks |
| ``whitening``, ``inverse`` | Divide whitening into tasks |
| ``blockwise``, ``matrices``, ``products``, ``formats`` | The kernels |
| ``compiler`` | Turns kernels into machine code |
| ``pool`` | Runs tasks on threads |

Nothing is imported or compiled until a process handles a large fragment.

Processes with and without the kernels can take part in one run. The syncer's results differ by rounding, so the event
tape records which implementation it used.
"""

import functools
import logging
import os
from typing import Literal

from hf_diloco.algorithm.arithmetic import Arithmetic
from hf_diloco.algorithm.kernels.pool import Pool
from hf_diloco.cgroups import num_cores as num_cores
from hf_diloco.errors import ConfigError, UnsupportedError

logger = logging.getLogger(__name__)

Role = Literal["syncer", "learner"]
MIN_FUSED_VALUES = 1_000_000  # on smaller fragments, the kernels need hundreds of merges to repay their compilation
MAX_SYNCER_THREADS = 16  # by default; memory bandwidth limits the gain from more
MAX_LEARNER_THREADS = 4  # by default; data loaders need the other cores
_THREAD_VARIABLES = {"syncer": "HF_DILOCO_SYNCER_THREADS", "learner": "HF_DILOCO_LEARNER_THREADS"}


def arithmetic_for(role: Role, num_values: int) -> Arithmetic:
    """Return the compiled kernels or the PyTorch implementation, depending on the fragment size.

    ``HF_DILOCO_KERNELS=always`` or ``never`` overrides the choice. PyTorch is used if the kernels fail to load.

    Raises:
        ConfigError: An environment variable has an invalid value.
    """
    mode = _mode()
    count = num_threads(role)
    if mode == "never" or (mode == "auto" and num_values < MIN_FUSED_VALUES) or _load_error() is not None:
        return Arithmetic()
    return _fused(count, may_quantize=True)


def unquantized_kernels() -> Arithmetic:
    """Return the syncer's compiled kernels, with whitening in fp32."""
    return _fused(num_threads("syncer"), may_quantize=False)


def check_environment() -> None:
    """Validate the kernel environment variables without loading the kernels. Raises ``ConfigError`` if invalid."""
    _mode()
    num_threads("syncer")
    num_threads("learner")


def recorded_arithmetic(name: str) -> Arithmetic:
    """Look up an ``Arithmetic`` by the name stored in an event tape. Raises ``UnsupportedError`` if unavailable."""
    if name == Arithmetic.name:
        return Arithmetic()
    if (error := _load_error()) is not None:
        raise UnsupportedError(f"The run merged with compiled kernels, which cannot load: {error}. Reinstall llvmlite.")
    fused = _fused(num_threads("syncer"), may_quantize=not name.endswith("-fp32"))
    if name not in (fused.name, type(fused).name):  # Without AVX2, only a damped merge gives other bits.
        raise UnsupportedError(f"The run merged with the unknown arithmetic {name!r}. Upgrade hf-diloco.")
    return fused


def num_threads(role: Role) -> int:
    """Return the number of threads for the kernels. ``OMP_NUM_THREADS`` is ignored, because torchrun sets it to 1.

    Raises:
        ConfigError: ``HF_DILOCO_SYNCER_THREADS`` or ``HF_DILOCO_LEARNER_THREADS`` is not a positive integer.
    """
    variable = _THREAD_VARIABLES[role]
    if not (given := os.environ.get(variable)):
        return min(num_cores(), MAX_SYNCER_THREADS if role == "syncer" else MAX_LEARNER_THREADS)
    if not given.isdecimal() or int(given) < 1:
        raise ConfigError(f"{variable} must be a positive integer, not {given!r}.")
    return int(given)


def _mode() -> str:
    mode = os.environ.get("HF_DILOCO_KERNELS") or "auto"
    if mode not in ("auto", "always", "never"):
        raise ConfigError(f"HF_DILOCO_KERNELS must be auto, always or never, not {mode!r}.")
    return mode


@functools.cache
def _fused(count: int, *, may_quantize: bool) -> Arithmetic:
    from hf_diloco.algorithm.kernels.fused import FusedArithmetic

    return FusedArithmetic(Pool(count), may_quantize=may_quantize)


@functools.cache
def _load_error() -> Exception | None:
    try:
        from hf_diloco.algorithm.kernels import compiler

        compiler.check_usable()
    except Exception as error:  # a missing or incompatible library, or a system that forbids executable memory
        logger.warning(
            "The compiled kernels cannot load (%r), so merging and encoding use PyTorch and take several times longer. "
            "Run `pip install --upgrade llvmlite`.",
            error,
        )
        return error
    return None
