"""PyTorch reference implementation of the wire formats that compress fp32 parameter differences.

| Encoding | Bits per value | One block of 128 values |
|---|---|---|
| fp32 | 32     | no blocks; exact |
| bf16 | 16     | no blocks; rounded to nearest |
| int8 | 8.125  | step (bf16), then one signed byte per value: value = step · byte |
| int4 | 4.125  | scale (bf16), then 64 bytes of two values each: value = scale · level |
| int4-even | 4.125 | signed step (bf16), then 64 bytes of two values each: value = step · integer from -7 to 8 |
| int2 | 2.25   | a small and a large magnitude (bf16), then 32 bytes of four values each: value = ±magnitude |

Each ``wire_format`` argument names one of these encodings, and core/encodings.py says which ones a run uses.

The int4 levels are E3M0: 0, ±2^-6, ±2^-5, … ±1 (arXiv 2501.18512, section 2.3; arXiv 2604.21428, table 10, finds no
loss of quality). Step and scale are bf16, which has the range of fp32, and whose product with a 7-bit integer or a
power of two is exact in fp32. Decoding therefore never rounds and is identical on all machines. Encoding differs only
on processors that flush denormals. The last block is zero-padded. Numbers are little-endian, as in PyTorch.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
import xxhash
from torch import Tensor

from hf_diloco.core.encodings import ENCODINGS, format_of
from hf_diloco.core.memory import new_buffer, new_scratch
from hf_diloco.core.settings import WIRE_FORMATS
from hf_diloco.errors import ConfigError, MessageError

# A function that returns an iterator over the slabs (cache-sized slices) of a flat vector.
Slabs = Callable[[], Iterable[Tensor]]

BLOCK_VALUES = 128  # values that share a step or scale
_SLAB = 4096 * BLOCK_VALUES  # values processed at a time, so that temporaries stay in cache
_SCALE_BYTES = 2
BF16_MAX = torch.finfo(torch.bfloat16).max
# The largest fp32 divided by 127, in bf16. Its product with 127 is finite.
INT8_MAX_STEP = 2.0**121 * 129 / 128
INT4_MAX_STEP = BF16_MAX / 8
NOT_FINITE = "int8, int4 and int2 cannot carry NaN or infinity; has the training diverged?"


@dataclass(frozen=True, eq=False)
class Encoded:
    """An encoded vector that has not been validated yet. Call it to iterate over its decoded :func:`slabs`."""

    data: Tensor
    wire_format: str
    num_values: int

    @classmethod
    def of_fp32(cls, values: Tensor) -> Encoded:
        """Wrap a contiguous fp32 vector without copying it."""
        return cls(values.view(torch.uint8), "fp32", len(values))

    def __call__(self) -> Iterator[Tensor]:
        return decoded_slabs(self.data, self.wire_format, self.num_values)


def encoded_size(num_values: int, wire_format: str) -> int:
    """Return the size of an encoded vector in bytes. Raises ``ConfigError`` if the wire format is unknown."""
    if wire_format not in ENCODINGS:
        raise ConfigError(f"wire_format must be one of {', '.join(WIRE_FORMATS)}, got {wire_format!r}")
    values_in_block, bytes_of_block = WIRE_FORMATS[format_of(wire_format)]
    return math.ceil(num_values / values_in_block) * bytes_of_block


def encode(tensor: Tensor, wire_format: str, *, minus: Tensor | None = None) -> Tensor:
    """Encode a floating-point tensor of any shape into a new uint8 vector of :func:`encoded_size` bytes.

    Finite values never overflow. The fp32 and bf16 formats preserve NaN and infinity, so that the receiver can reject
    them. If ``minus`` is given, ``tensor - minus`` is encoded without materializing the full difference.

    Raises:
        ConfigError: The wire format is unknown.
        ValueError: A value is NaN or infinite, which the integer formats cannot represent.
    """
    flat = tensor.detach().reshape(-1)
    data = new_buffer(encoded_size(len(flat), wire_format), torch.uint8, device=flat.device)
    if minus is None:
        for values, out in zip(slabs(flat), encoded_slabs(data, wire_format), strict=True):
            encode_slab(values, wire_format, out)
        return data
    scratch = new_slab(flat)
    others = slabs(minus.detach().reshape(-1))
    for values, other, out in zip(slabs(flat), others, encoded_slabs(data, wire_format), strict=True):
        encode_slab(torch.sub(values, other, out=scratch[: len(values)]), wire_format, out)
    return data


def as_exact_bf16(tensor: Tensor) -> Tensor | None:
    """Encode an fp32 CPU tensor as bf16 if this is lossless (e.g. weights of a bf16 checkpoint), else return None."""
    if tensor.dtype != torch.float32 or not tensor.numel():
        return None
    flat = tensor.detach().reshape(-1).contiguous()
    data = new_buffer(2 * len(flat), torch.uint8)
    for values, out in zip(slabs(flat), slabs(data.view(torch.int16)), strict=True):
        halves = values.view(torch.int16)
        if halves[::2].numpy().any():
            return None
        out.copy_(halves[1::2])
    return data


def encode_slab(values: Tensor, wire_format: str, out: Tensor) -> None:
    """Encode one slab (a cache-sized slice of a vector) into ``out``, the matching view from :func:`encoded_slabs`."""
    if wire_format in _BLOCK_CODECS:
        _BLOCK_CODECS[wire_format].encode(_blocks(values), out)
    else:
        out.copy_(_within_bf16(values.to(torch.float32)) if wire_format == "bf16" else values)


def decode_slab(encoded: Tensor, wire_format: str, out: Tensor) -> Tensor:
    """Decode one slab (a cache-sized slice from :func:`encoded_slabs`) into the fp32 vector ``out`` and return it."""
    if wire_format in _BLOCK_CODECS:
        _write(out, encoded, _BLOCK_CODECS[wire_format].decode)
        return out
    return out.copy_(encoded)


def decode(data: Tensor, wire_format: str, shape: Sequence[int]) -> Tensor:
    """Decode a uint8 vector into a new fp32 tensor of the given shape.

    Malformed bytes may give NaN or infinity, which :class:`~hf_diloco.algorithm.merge.MergeAccumulator` rejects.

    Raises:
        MessageError: The format is unknown, the length does not match the shape, or a scale is invalid.
    """
    values = new_buffer(math.prod(shape), device=data.device)
    for _ in decoded_slabs(data, wire_format, len(values), out=values):
        pass
    return values.reshape(tuple(shape))


def decoded_slabs(data: Tensor, wire_format: str, num_values: int, *, out: Tensor | None = None) -> Iterator[Tensor]:
    """Decode a vector in cache-sized slices (slabs). Unless ``out`` is given, all slabs share the same buffer."""
    check_encoded(data, wire_format, num_values)
    if not data.is_contiguous() or data.storage_offset() % 4:  # required for a view as another dtype
        data = data.clone(memory_format=torch.contiguous_format)
    scratch = new_slab(data)
    begin = 0
    for encoded in encoded_slabs(data, wire_format):
        size = min(_SLAB, num_values - begin)
        yield decode_slab(encoded, wire_format, scratch[:size] if out is None else out[begin : begin + size])
        begin += size


def check_encoded(data: Tensor, wire_format: str, num_values: int) -> None:
    """Validate the wire format and the size of encoded ``data``. Raises ``MessageError`` if either is invalid."""
    if wire_format not in ENCODINGS:
        raise MessageError(f"unknown wire format {wire_format!r}; known are {', '.join(WIRE_FORMATS)}")
    if data.dtype != torch.uint8 or data.shape != (encoded_size(num_values, wire_format),):
        raise MessageError(
            f"{num_values} values in {wire_format} are {encoded_size(num_values, wire_format)} bytes, "
            f"got shape {tuple(data.shape)} of {data.dtype}"
        )


def digest(tensor: Tensor) -> str:
    """Return the XXH3 hash of the tensor's little-endian fp32 values, as 32 hexadecimal digits.

    The hash is fast and detects accidental corruption. It is not cryptographic, so an authenticated peer can forge it.
    """
    hashed = xxhash.xxh3_128()
    for values in slabs(tensor.detach().reshape(-1)):
        hashed.update(values.to(device="cpu", dtype=torch.float32).contiguous().numpy().astype("<f4", copy=False).data)
    return hashed.hexdigest()


def slabs(flat: Tensor) -> Iterator[Tensor]:
    """Split a vector into consecutive views ("slabs") that are small enough to fit in the CPU cache."""
    return (flat[start : start + _SLAB] for start in range(0, len(flat), _SLAB))


def encoded_slabs(data: Tensor, wire_format: str) -> Iterator[Tensor]:
    """Split encoded data into views that match :func:`slabs`. For integer formats, each row of a view is one block."""
    if wire_format not in _BLOCK_CODECS:
        return slabs(data.view(torch.float32 if wire_format == "fp32" else torch.bfloat16))
    rows = data.view(-1, encoded_size(BLOCK_VALUES, wire_format))
    return (rows[start : start + _SLAB // BLOCK_VALUES] for start in range(0, len(rows), _SLAB // BLOCK_VALUES))


def new_slab(beside: Tensor) -> Tensor:
    """Allocate an fp32 scratch buffer for one slab on the same device as ``beside``. Reuse it to avoid page faults."""
    return new_scratch(_SLAB, beside.device)


def _within_bf16(values: Tensor) -> Tensor:
    """Clamp finite values that would round to infinity in bf16."""
    if torch.dot(values, values) < BF16_MAX:  # the cheapest check for large values
        return values
    return torch.where(values.isinf(), values, values.clamp(-BF16_MAX, BF16_MAX))


# ----------------------------------------------------------------------------------------- blocks with one scale each


def _blocks(values: Tensor) -> Tensor:
    """Return zero-padded fp32 blocks of shape (blocks, 128)."""
    values = values.to(torch.float32)
    if padding := -len(values) % BLOCK_VALUES:
        values = torch.nn.functional.pad(values, (0, padding))
    return values.view(-1, BLOCK_VALUES)


def _write(out: Tensor, rows: Tensor, decode_rows: Callable[[Tensor, Tensor], None]) -> None:
    """Decode rows into the flat vector ``out``, dropping the padding of the last row."""
    if len(out) % BLOCK_VALUES == 0:
        decode_rows(rows, out.view(-1, BLOCK_VALUES))
        return
    whole = torch.empty(len(rows), BLOCK_VALUES, dtype=torch.float32, device=out.device)
    decode_rows(rows, whole)
    out.copy_(whole.view(-1)[: len(out)])


def _largest(blocks: Tensor) -> Tensor:
    largest = blocks.abs().amax(dim=1, keepdim=True)
    if not torch.isfinite(largest).all():
        raise ValueError(NOT_FINITE)
    return largest


def _write_scale(rows: Tensor, scale: Tensor) -> Tensor:
    """Store the scales in ``rows`` as bf16 and return them in fp32, with zeros replaced by 1 for safe division."""
    rounded = scale.to(torch.bfloat16)
    rows[:, :_SCALE_BYTES] = rounded.view(torch.uint8)
    divisor = rounded.to(torch.float32)
    return divisor.masked_fill_(divisor == 0, 1.0)


def _read_scale(rows: Tensor, largest: float, smallest: float = 0.0) -> Tensor:
    scale = rows[:, :_SCALE_BYTES].contiguous().view(torch.bfloat16).to(torch.float32)
    if not ((scale >= smallest) & (scale <= largest)).all():
        raise MessageError(f"a block's scale is negative, NaN, or above {largest:.3g}")
    return scale


def _encode_int8(blocks: Tensor, rows: Tensor) -> None:
    step = _write_scale(rows, _largest(blocks).div_(127))
    rows[:, _SCALE_BYTES:] = blocks.div(step).round_().clamp_(-127, 127).to(torch.int8).view(torch.uint8)


def _decode_int8(rows: Tensor, out: Tensor) -> None:
    step = _read_scale(rows, INT8_MAX_STEP)
    out.copy_(rows[:, _SCALE_BYTES:].view(torch.int8)).mul_(step)


def _encode_int4(blocks: Tensor, rows: Tensor) -> None:
    """Quantize blocks to 4-bit codes, packed low nibble first.

    Bit 3 is the sign. Bits 0-2 store the exponent plus 7, or 0 for a zero value. Values are rounded to the nearest
    power of two by adding 0.5 to the mantissa. Magnitudes from 2^-7 upward round to at least the smallest level, 2^-6.
    """
    bits = blocks.div(_write_scale(rows, _largest(blocks).clamp_(max=BF16_MAX))).view(torch.int32)
    exponent = bits.bitwise_right_shift(23).to(torch.uint8)  # biased: 127 for 1; the cast cuts off the sign
    nearest = bits.add(1 << 22).bitwise_right_shift_(23).to(torch.uint8)
    codes = torch.maximum(nearest.clamp_(120, 127).sub_(120), exponent.clamp_(119, 120).sub_(119))
    codes |= bits.bitwise_right_shift_(28).to(torch.uint8) & 8
    _write_nibbles(rows, codes)


def _encode_even_int4(blocks: Tensor, rows: Tensor) -> None:
    """Quantize blocks to 16 evenly spaced levels, which include zero. A code is the negated level in two's complement.

    The step has the sign of the block's largest value, which therefore gets the level 8.
    """
    largest = _largest(blocks)
    size = (largest / 8).clamp_(max=INT4_MAX_STEP)
    step = _write_scale(rows, torch.where(blocks.amax(dim=1, keepdim=True) == largest, size, -size))
    codes = blocks.div(-step).round_().clamp_(-8, 7).to(torch.int8)
    _write_nibbles(rows, codes.view(torch.uint8).bitwise_and_(15))


def _write_nibbles(rows: Tensor, codes: Tensor) -> None:
    pairs = codes.view(torch.int16)
    rows[:, _SCALE_BYTES:] = pairs.bitwise_right_shift(4).bitwise_or_(pairs).to(torch.uint8)


def _int4_pairs(levels: Sequence[float]) -> Tensor:
    """Build a lookup table that maps each byte to the two fp32 values it encodes, packed into one int64."""
    pairs = torch.tensor([[levels[byte & 15], levels[byte >> 4]] for byte in range(256)], dtype=torch.float32)
    return pairs.view(torch.int64).view(-1)


_E3M0_SIZES = [0.0, *(2.0**exponent for exponent in range(-6, 1))]
_E3M0_PAIRS = _int4_pairs(_E3M0_SIZES + [-size for size in _E3M0_SIZES])
_EVEN_PAIRS = _int4_pairs([*range(8), *range(-8, 0)])


def _read_nibbles(rows: Tensor, pairs: Tensor) -> Tensor:
    codes = rows[:, _SCALE_BYTES:].to(torch.int32).view(-1)
    return pairs.to(rows.device).index_select(0, codes).view(torch.float32).view(-1, BLOCK_VALUES)


def _decode_int4(rows: Tensor, out: Tensor) -> None:
    torch.mul(_read_nibbles(rows, _E3M0_PAIRS), _read_scale(rows, BF16_MAX), out=out)


def _decode_even_int4(rows: Tensor, out: Tensor) -> None:
    torch.mul(_read_nibbles(rows, _EVEN_PAIRS), -_read_scale(rows, INT4_MAX_STEP, -INT4_MAX_STEP), out=out)


def _encode_int2(blocks: Tensor, rows: Tensor) -> None:
    """Quantize blocks to 2-bit codes, packed lowest bits first. Bit 0 selects the magnitude and bit 1 is the sign.

    The two magnitudes are the means of the block's small and large values (two iterations of Lloyd's algorithm). This
    keeps the error norm below the block's norm, which is required for error feedback to converge. If a block contains a
    zero, its small magnitude is set to zero so that untrained parameters do not change.
    """
    largest = _largest(blocks)
    sizes = blocks.abs().div_(largest.masked_fill(largest == 0, 1.0))  # at most 1, so that sums cannot overflow
    total = sizes.sum(1, keepdim=True)
    has_no_zero = sizes.amin(1, keepdim=True) > 0
    # One standard deviation for normal values, which is optimal, and more for a block with outliers.
    threshold = 0.8 * sizes.square().sum(1, keepdim=True) / total.clamp(min=1)
    is_large = torch.empty_like(sizes)
    for _ in range(2):
        torch.gt(sizes, threshold, out=is_large)
        num_large = is_large.sum(1, keepdim=True)
        total_large = (sizes * is_large).sum(1, keepdim=True)
        small = (total - total_large).clamp_(min=0) / (BLOCK_VALUES - num_large).clamp_(min=1) * has_no_zero
        large = total_large / num_large.clamp_(min=1)
        threshold = (small + large) / 2
    _write_scale(rows, (small * largest).clamp_(max=BF16_MAX))
    _write_scale(rows[:, _SCALE_BYTES:], (large * largest).clamp_(max=BF16_MAX))
    codes = is_large.to(torch.uint8).add_(blocks.signbit().view(torch.uint8), alpha=2).view(torch.int32)
    codes |= codes >> 6
    rows[:, 2 * _SCALE_BYTES :] = (codes | codes >> 12).to(torch.uint8)


_INT2_CODES = torch.tensor([[byte >> shift & 3 for shift in (0, 2, 4, 6)] for byte in range(256)])


def _decode_int2(rows: Tensor, out: Tensor) -> None:
    small = _read_scale(rows, BF16_MAX)
    large = _read_scale(rows[:, _SCALE_BYTES:], BF16_MAX)
    codes = _INT2_CODES.to(rows.device).index_select(0, rows[:, 2 * _SCALE_BYTES :].to(torch.int32).view(-1))
    torch.gather(torch.cat([small, large, -small, -large], dim=1), 1, codes.view(out.shape), out=out)


class _BlockCodec(NamedTuple):
    encode: Callable[[Tensor, Tensor], None]
    decode: Callable[[Tensor, Tensor], None]


_BLOCK_CODECS = {
    "int8": _BlockCodec(_encode_int8, _decode_int8),
    "int4": _BlockCodec(_encode_int4, _decode_int4),
    "int4-even": _BlockCodec(_encode_even_int4, _decode_even_int4),
    "int2": _BlockCodec(_encode_int2, _decode_int2),
}
