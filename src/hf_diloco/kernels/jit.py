"""The Numba settings and the scalar helpers that all kernels share.

Kernels run without the GIL and do not check bounds, so callers must validate array sizes. They cannot allocate, which
spares them reference counting, so callers also pass scratch memory. LLVM may neither reorder nor fuse floating-point
operations, except in :func:`multiply_add`, so vectorization does not change a result.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar, cast

import numba
import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float32]
Doubles = NDArray[np.float64]
Bytes = NDArray[np.uint8]
Indices = NDArray[np.int64]
_Function = TypeVar("_Function", bound=Callable[..., Any])
_OPTIONS = {"nogil": True, "error_model": "numpy", "no_cfunc_wrapper": True}


def kernel(function: _Function) -> _Function:
    """Compile a function that Python calls."""
    return cast(_Function, numba.njit(**_OPTIONS)(function))


def inline(function: _Function, **options: Any) -> _Function:
    """Compile a function that only kernels call."""
    return cast(_Function, numba.njit(forceinline=True, no_cpython_wrapper=True, **_OPTIONS, **options)(function))


def _multiply_add(left: Any, right: Any, addend: Any) -> Any:
    """Return ``left * right + addend``, rounded once if the CPU has a fused multiply-add."""
    return left * right + addend


multiply_add = inline(_multiply_add, fastmath={"contract"})


@inline
def bits_of(value: Any) -> Any:
    """Reinterpret an fp32 value as int32."""
    return np.float32(value).view(np.int32)


@inline
def float_of(bits: Any) -> Any:
    """Reinterpret the low 32 bits of an integer as fp32."""
    return np.int32(bits).view(np.float32)


def subroutine(function: _Function) -> _Function:
    """Compile a large function that several kernels call."""
    return cast(_Function, numba.njit(no_cpython_wrapper=True, **_OPTIONS)(function))


def aligned(num_values: int) -> Floats:
    """Return zeros that begin at a cache line."""
    room = np.zeros(num_values + 16, np.float32)
    return room[-room.ctypes.data % 64 // 4 :][:num_values]


def macro(function: _Function) -> _Function:
    """Expand a function in the kernels that call it. Unlike a compiled function, it can return a slice of an array."""
    return cast(_Function, numba.njit(inline="always", **_OPTIONS)(function))


from llvmlite import ir
from numba.extending import intrinsic


@intrinsic
def offset(ctx, a, i):
    def gen(c, b, sig, args):
        return b.gep(c.make_array(sig.args[0])(c, b, args[0]).data, [args[1]])

    return numba.types.CPointer(a.dtype)(a, numba.int64), gen


@intrinsic
def prefetch(ctx, p):
    def gen(c, b, sig, args):
        i32 = ir.IntType(32)
        q = b.bitcast(args[0], ir.IntType(8).as_pointer())
        f = numba.core.cgutils.get_or_insert_function(
            b.module, ir.FunctionType(ir.VoidType(), [q.type, i32, i32, i32]), "llvm.prefetch.p0"
        )
        b.call(f, [q, i32(0), i32(2), i32(1)])

    return numba.void(p), gen
