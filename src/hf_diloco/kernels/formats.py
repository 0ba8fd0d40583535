"""Kernel code for encoding and decoding one block of 128 values. Results match ``core.codec`` bitwise.

Numba computes with 64-bit integers. The casts to int32 change no value, but let LLVM use twice as many lanes.
"""

from __future__ import annotations

import functools
from typing import Any

import torch
from numba import carray
from numpy import float32, int32, rint, uint16

from hf_diloco.core.codec import BF16_MAX, BLOCK_VALUES, INT8_MAX_STEP, encoded_size
from hf_diloco.kernels.jit import Bytes, Floats, bits_of, float_of, inline, offset, subroutine

FORMATS = ("fp32", "bf16", "int8", "int4", "int2")  # kernels receive a wire format as its index
_FP32, _BF16, _INT8, _INT4, _INT2 = range(len(FORMATS))
_BLOCK_BYTES = tuple(encoded_size(BLOCK_VALUES, name) for name in FORMATS)
_INFINITY = 0x7F800000  # as bits, like the next constant
_LARGEST_BF16 = 0x7F7F0000


@inline
def decode_block(wire_format: int, vector: Bytes, block: int, out: Floats) -> bool:
    """Decode one block of ``vector`` into ``out``. Return False if a scale is invalid."""
    data = carray(offset(vector, block * _BLOCK_BYTES[wire_format]), 512)
    if wire_format == _FP32:
        values = data.view(float32)
        for i in range(BLOCK_VALUES):
            out[i] = values[i]
        return True
    if wire_format == _BF16:
        halves = data.view(uint16)
        for i in range(BLOCK_VALUES):
            out[i] = float_of(halves[i] << 16)
        return True
    scale = _read_scale(data, 0)
    if wire_format == _INT8:
        for i in range(BLOCK_VALUES):
            out[i] = float32(int32(int32(data[2 + i] << 24) >> 24)) * scale
        return bool(0 <= scale <= INT8_MAX_STEP)
    if wire_format == _INT4:
        for i in range(BLOCK_VALUES // 2):
            out[2 * i] = _int4_level(data[2 + i]) * scale
            out[2 * i + 1] = _int4_level(data[2 + i] >> 4) * scale
        return bool(0 <= scale <= BF16_MAX)
    large = _read_scale(data, 2)
    for i in range(BLOCK_VALUES // 4):
        for lane in range(4):
            code = data[4 + i] >> 2 * lane
            out[4 * i + lane] = float_of(bits_of(large if code & 1 else scale) ^ (code & 2) << 30)
    return bool(0 <= scale <= BF16_MAX and 0 <= large <= BF16_MAX)


@subroutine
def encode_block(wire_format: int, vector: Bytes, block: int, values: Floats, scratch: Floats, sum_width: int) -> bool:
    """Encode ``values`` as one block of ``vector``. Return False if an integer format meets NaN or infinity.

    ``scratch`` holds three blocks, and ``sum_width`` is the result of :func:`torch_sum_width`.
    """
    data = carray(offset(vector, block * _BLOCK_BYTES[wire_format]), 512)
    if wire_format == _FP32:
        out = data.view(float32)
        for i in range(BLOCK_VALUES):
            out[i] = values[i]
        return True
    if wire_format == _BF16:
        halves = data.view(uint16)
        for i in range(BLOCK_VALUES):
            size = _size(values[i])
            special = (size | 1 << 22 if size > _INFINITY else size) & 0x7FFF0000  # infinity, or a quiet NaN
            bounded = min(size, int32(_LARGEST_BF16)) if size < _INFINITY else special
            halves[i] = _to_bf16(bounded | bits_of(values[i]) & 1 << 31)
        return True
    largest = int32(0)
    for i in range(BLOCK_VALUES):
        largest = max(largest, _size(values[i]))
    if largest >= _INFINITY:
        return False
    if wire_format == _INT8:
        step = _write_scale(data, 0, float_of(largest) / float32(127))
        for i in range(BLOCK_VALUES):
            data[2 + i] = int32(min(max(rint(values[i] / step), float32(-127)), float32(127)))
    elif wire_format == _INT4:
        scale = _write_scale(data, 0, float_of(largest))
        for i in range(BLOCK_VALUES // 2):
            data[2 + i] = _int4_code(values[2 * i] / scale) | _int4_code(values[2 * i + 1] / scale) << 4
    else:
        _encode_int2(data, values, float_of(largest), scratch, sum_width)
    return True


@functools.cache
def torch_sum_width() -> int | None:
    """Detect the SIMD width of ``torch.sum`` on this CPU, so that kernels can round identically. None if unknown."""
    blocks = torch.arange(1, 1 + 64 * BLOCK_VALUES, dtype=torch.float32, device="cpu").sin().view(64, BLOCK_VALUES)
    for width in (8, 4, 16):
        sums = blocks.view(len(blocks), -1, 4, width)
        for _ in range(3):
            sums = functools.reduce(torch.add, sums.unbind(1))
        if torch.equal(sums, blocks.sum(1)):
            return width
    return None


@inline
def _encode_int2(data: Bytes, values: Floats, largest: Any, scratch: Floats, sum_width: int) -> None:
    """Fit the small and the large magnitude of a block in two rounds, and store each value's sign and choice."""
    sizes, terms, lanes = scratch, scratch[BLOCK_VALUES:], scratch[2 * BLOCK_VALUES :]
    divisor = largest if largest > 0 else float32(1)
    num_zeros = int32(0)
    for i in range(BLOCK_VALUES):
        size = abs(values[i]) / divisor
        sizes[i], terms[i] = size, size * size
        num_zeros = int32(num_zeros + (size == 0))
    total = _sum(sizes, lanes, sum_width)
    threshold = used = float32(0.8) * _sum(terms, lanes, sum_width) / max(total, float32(1))
    small = large = float32(0)
    for _ in range(2):
        used, num_large = threshold, int32(0)
        for i in range(BLOCK_VALUES):
            terms[i] = sizes[i] if sizes[i] > used else float32(0)
            num_large = int32(num_large + (sizes[i] > used))
        total_large = _sum(terms, lanes, sum_width)
        if not num_zeros:
            small = max(total - total_large, float32(0)) / float32(max(BLOCK_VALUES - num_large, 1))
        large = total_large / float32(max(num_large, 1))
        threshold = (small + large) / float32(2)
    _write_scale(data, 0, small * largest)
    _write_scale(data, 2, large * largest)
    for i in range(BLOCK_VALUES // 4):
        packed = 0
        for lane in range(4):
            packed |= ((sizes[4 * i + lane] > used) | bits_of(values[4 * i + lane]) >> 30 & 2) << 2 * lane
        data[4 + i] = packed


@inline
def _sum(values: Floats, lanes: Floats, width: int) -> Any:
    """Sum a block in the order of ``torch.sum``: into four vectors of ``width`` lanes, then one, then a scalar."""
    for i in range(4 * width):
        lanes[i] = values[i]
    for start in range(4 * width, BLOCK_VALUES, 4 * width):
        part = values[start:]
        for i in range(4 * width):
            lanes[i] += part[i]
    total = float32(0)
    for i in range(width):
        total += lanes[i] + lanes[width + i] + lanes[2 * width + i] + lanes[3 * width + i]
    return total


@inline
def _int4_level(code: Any) -> Any:
    """Decode the low four bits. Shifted into the low exponent bits, they yield the level times 2^-120, also for 0."""
    return float_of((code & 7) << 23 | (code & 8) << 28) * float32(2.0**120)


@inline
def _int4_code(value: Any) -> Any:
    size = _size(value)
    exponent = int32(int32(size + (1 << 22)) >> 23)
    return max(min(int32(exponent - 120), int32(7)), int32(size >= 120 << 23)) | bits_of(value) >> 28 & 8


@inline
def _size(value: Any) -> Any:
    """Return the bits of a magnitude. As integers, they are ordered like the magnitudes, with NaN last."""
    return int32(bits_of(value) & 0x7FFFFFFF)


@inline
def _to_bf16(bits: Any) -> Any:
    return uint16(int32(bits + 0x7FFF + (bits >> 16 & 1)) >> 16)


@inline
def _read_scale(data: Bytes, at: int) -> Any:
    return float_of(data[at] << 16 | data[at + 1] << 24)


@inline
def _write_scale(data: Bytes, at: int, scale: Any) -> Any:
    """Store a quantization scale as bf16 and return the rounded scale, or 1 if it is zero to avoid division by zero."""
    rounded = _to_bf16(bits_of(min(scale, float32(BF16_MAX))))
    data[at], data[at + 1] = rounded & 0xFF, rounded >> 8
    return _read_scale(data, at) if rounded else float32(1)
