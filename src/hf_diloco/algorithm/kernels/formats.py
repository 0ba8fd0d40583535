"""Kernel code for encoding and decoding one block of 128 values. Results match ``algorithm.codec`` bitwise."""

import functools

import torch

from hf_diloco.algorithm.codec import BF16_MAX, BLOCK_VALUES, INT4_MAX_STEP, INT8_MAX_STEP, encoded_size
from hf_diloco.algorithm.kernels.compiler import F32, I8, I16, I32, Array, Builder, Value

_SIGN = -(1 << 31)
_INFINITY = 0x7F800000  # as bits, like the next constant
_LARGEST_BF16 = 0x7F7F0000


def decode_block(k: Builder, wire_format: str, data: Array, block: Value) -> Value:
    """Emit code that decodes one block and return its values. The kernel returns False if a scale is invalid."""
    data = data.at(block * encoded_size(BLOCK_VALUES, wire_format))
    if wire_format == "fp32":
        return data.at(0, F32).load(0, BLOCK_VALUES)
    if wire_format == "bf16":
        return _from_bf16(data.at(0, I16).load(0, BLOCK_VALUES))
    if wire_format == "int8":
        return data.load(2, BLOCK_VALUES).to(F32) * _read_scale(k, data, INT8_MAX_STEP)
    if wire_format == "int4":
        # Shifting a code into the low exponent bits yields its level times 2^-120, even for zero.
        levels = ((_codes(data.at(2), 4) >> 5) & (_SIGN | 7 << 23)).view(F32) * 2.0**120
        return levels * _read_scale(k, data, BF16_MAX)
    if wire_format == "int4-even":
        return (_codes(data.at(2), 4) >> 28).to(F32) * (_read_scale(k, data, INT4_MAX_STEP, -INT4_MAX_STEP) * -1)
    assert wire_format == "int2", f"no kernel decodes {wire_format}"
    codes = _codes(data.at(4), 2)
    magnitudes = _read_scale(k, data.at(2), BF16_MAX).where(codes << 1 < 0, _read_scale(k, data, BF16_MAX))
    return (magnitudes.view(I32) ^ (codes & _SIGN)).view(F32)


def encode_block(k: Builder, wire_format: str, data: Array, block: Value, values: Value) -> None:
    """Emit code that encodes one block. With an integer format, the kernel returns False on NaN or infinity."""
    data = data.at(block * encoded_size(BLOCK_VALUES, wire_format))
    if wire_format == "fp32":
        data.at(0, F32).store(0, values)
        return
    sizes = values.view(I32) & ~_SIGN  # as integers, they are ordered like the magnitudes, with NaN last
    if wire_format == "bf16":
        special = (sizes | 1 << 22).where(sizes > _INFINITY, sizes) & -(1 << 16)
        bounded = sizes.at_most(_LARGEST_BF16).where(sizes < _INFINITY, special)
        data.at(0, I16).store(0, _to_bf16((bounded | (values.view(I32) & _SIGN)).view(F32)))
        return
    largest = sizes.fold(Value.at_least)
    k.require(largest < _INFINITY)
    if wire_format == "int8":
        steps = values / _write_scale(data, largest.view(F32) / 127)
        data.store(2, steps.round().at_least(-127).at_most(127).to(I32).to(I8))
    elif wire_format == "int4":
        bits = (values / _write_scale(data, largest.view(F32))).view(I32)
        size = bits & ~_SIGN
        codes = (((size + (1 << 22)) >> 23) - 120).at_most(7).at_least((size >= 120 << 23).to(I32))
        data.store(2, _packed(codes | ((bits >> 28) & 8), 4))
    elif wire_format == "int4-even":
        is_positive = values.view(I32).fold(Value.at_least).at_least(0).equals(largest)
        size = (largest.view(F32) / 8).at_most(INT4_MAX_STEP)
        steps = values / (_write_scale(data, size.where(is_positive, size * -1)) * -1)
        codes = steps.round().to(I32).to(I8).at_least(-8).at_most(7)
        data.store(2, _packed(codes & 15, 4))
    else:
        assert wire_format == "int2", f"no kernel encodes {wire_format}"
        is_large = _write_magnitudes(data, sizes.view(F32), largest.view(F32))
        data.store(4, _packed(is_large.to(I32) | ((values.view(I32) >> 30) & 2), 2))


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


def _sum(values: Value) -> Value:
    """Sum a block in the same order as ``torch.sum``, so that the result is bitwise identical."""
    width = torch_sum_width() or 8
    for size in (4 * width, width, 1):
        values = functools.reduce(Value.__add__, (values[at : at + size] for at in range(0, values.width, size)))
    return values


def _write_magnitudes(data: Array, sizes: Value, largest: Value) -> Value:
    """Compute and store the small and large magnitudes of an int2 block. Return a mask of the large values."""
    sizes /= largest.where(largest > 0, 1)
    total = _sum(sizes)
    has_no_zero = sizes.view(I32).fold(Value.at_most) > 0
    threshold = 0.8 * _sum(sizes * sizes) / total.at_least(1)
    for _ in range(2):
        is_large = sizes > threshold
        num_large = is_large.to(I32).sum()
        total_large = _sum(sizes.where(is_large, 0))
        num_small = (num_large * -1 + BLOCK_VALUES).at_least(1)
        small = ((total - total_large).at_least(0) / num_small.to(F32)).where(has_no_zero, 0)
        large = total_large / num_large.at_least(1).to(F32)
        threshold = (small + large) / 2
    _write_scale(data, small * largest)
    _write_scale(data.at(2), large * largest)
    return is_large


def _from_bf16(halves: Value) -> Value:
    return (halves.to(I32) << 16).view(F32)


def _to_bf16(values: Value) -> Value:
    bits = values.view(I32)
    return ((bits + 0x7FFF + ((bits >> 16) & 1)) >> 16).to(I16)


def _read_scale(k: Builder, data: Array, largest: float, smallest: float = 0.0) -> Value:
    scale = _from_bf16(data.at(0, I16).load())
    k.require((scale >= smallest) & (scale <= largest))
    return scale


def _write_scale(data: Array, scale: Value) -> Value:
    """Store a quantization scale as bf16 and return the rounded scale, or 1 if it is zero to avoid division by zero."""
    rounded = _to_bf16(scale.at_most(BF16_MAX))
    data.at(0, I16).store(0, rounded)
    divisor = _from_bf16(rounded)
    return divisor.where((divisor > 0) | (divisor < 0), 1)


def _codes(data: Array, num_bits: int) -> Value:
    """Unpack a block's quantized values into int32 lanes, placing each value in the most significant bits."""
    per_word = 32 // num_bits
    shifts = [32 - num_bits * (1 + lane) for lane in range(per_word)]
    parts = [data.at(0, I32).load(word) << shifts for word in range(BLOCK_VALUES // per_word)]
    while len(parts) > 1:
        parts = [low.shuffle(high, range(2 * low.width)) for low, high in zip(parts[::2], parts[1::2], strict=True)]
    return parts[0]


def _packed(codes: Value, num_bits: int) -> Value:
    """Pack quantized values of ``num_bits`` bits into bytes, starting from the least significant bits."""
    packed = codes.to(I8)
    while num_bits < 8:
        pairs = packed.view(I16)
        packed = (pairs | pairs >> (8 - num_bits)).to(I8)
        num_bits *= 2
    return packed
