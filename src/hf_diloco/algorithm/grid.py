"""Rounds the final parameters, so that a learner that holds an approximation of them can download them cheaply.

Sending exact fp32 values takes about 32 bits each, however good the learner's approximation is. Each block of the final
parameters is therefore rounded to a grid, whose spacing is a power of two and at most 1/32 of how far training has
moved that block. The learner rounds its approximation to the same grid, and receives the number of grid points between
the two. This takes about 6 bits.
"""

import msgspec
import torch
from torch import Tensor

from hf_diloco.algorithm.codec import BLOCK_VALUES, slabs
from hf_diloco.errors import MessageError

_NUM_FRACTION_BITS = 6
_MAX_DISTANCE = 2**14 - 1  # in grid points, so that twice as many fit into 16 bits


def round_to_grid_(value: Tensor, initial: Tensor) -> None:
    """Round a flat fp32 vector in place. Values that equal the ``initial`` ones stay as they are."""
    for part, before in zip(slabs(value), slabs(initial), strict=True):
        rounded = _grid_point(part, _spacings(part, before), 0)
        part.copy_(torch.where(part == before, part, rounded))


def encode_exactly(value: Tensor, held: Tensor, initial: Tensor) -> Tensor:
    """Encode ``value`` without loss for a learner that has ``held``. The result is small if it lies on the grid."""
    encoded = []
    for part, known, before in zip(slabs(value), slabs(held), slabs(initial), strict=True):
        spacings = _spacings(part, before)
        spacing = _per_value(spacings, len(part))
        distances = (part / spacing).round() - (known / spacing).round()
        distances = distances.nan_to_num(0, 0, 0).clamp(-_MAX_DISTANCE, _MAX_DISTANCE).to(torch.int16)
        wrong_bits = part.view(torch.int32) ^ _grid_point(known, spacings, distances).view(torch.int32)
        # With the sign in the lowest bit, the high byte of a short distance is zero.
        unsigned = (distances << 1) ^ (distances >> 15)
        encoded.append([_compress(spacings), _compress(unsigned), _compress(wrong_bits)])
    return torch.frombuffer(bytearray(msgspec.msgpack.encode(encoded)), dtype=torch.uint8)


def decode_exactly(payload: Tensor, held: Tensor, out: Tensor) -> None:
    """Write the value from :func:`encode_exactly` to ``out``. Raise ``MessageError`` if the payload is malformed."""
    try:
        encoded = msgspec.msgpack.decode(payload.numpy().data, type=list[tuple[bytes, bytes, bytes]])
        for part, known, fields in zip(slabs(out), slabs(held), encoded, strict=True):
            spacings = _decompress(fields[0], len(part[::BLOCK_VALUES]), torch.float32)
            unsigned = _decompress(fields[1], len(part), torch.int16)
            wrong_bits = _decompress(fields[2], len(part), torch.int32)
            distances = (unsigned >> 1) ^ -(unsigned & 1)
            part.view(torch.int32).copy_(_grid_point(known, spacings, distances).view(torch.int32) ^ wrong_bits)
    except (msgspec.DecodeError, ValueError, OSError) as error:
        raise MessageError(f"The final parameters cannot be decoded: {error}") from None


def _spacings(value: Tensor, initial: Tensor) -> Tensor:
    """Return the spacing of each block's grid, or 0 for a block that has not moved."""
    change = torch.nn.functional.pad(value - initial, (0, -len(value) % BLOCK_VALUES))
    root_mean_square = change.view(-1, BLOCK_VALUES).square().mean(dim=1).sqrt()
    return torch.ldexp(root_mean_square.sign(), root_mean_square.frexp().exponent - _NUM_FRACTION_BITS)


def _per_value(spacings: Tensor, num_values: int) -> Tensor:
    return spacings.repeat_interleave(BLOCK_VALUES)[:num_values]


def _grid_point(value: Tensor, spacings: Tensor, distances: Tensor | int) -> Tensor:
    """Return the grid points at ``distances`` from those nearest to ``value``, or ``value`` where there is no grid."""
    spacing = _per_value(spacings, len(value))
    point = ((value / spacing).round() + distances) * spacing
    return torch.where(point.isfinite(), point, value)


def _compress(values: Tensor) -> bytes:
    import pyarrow  # slow to import, and most runs never need it

    by_significance = values.view(torch.uint8).view(len(values), -1).T.contiguous()
    return bytes(pyarrow.compress(by_significance.numpy(), "zstd"))


def _decompress(data: bytes, num_values: int, dtype: torch.dtype) -> Tensor:
    import pyarrow

    content = bytearray(pyarrow.decompress(data, num_values * dtype.itemsize, "zstd"))
    by_significance = torch.frombuffer(content, dtype=torch.uint8).view(-1, num_values)
    return by_significance.T.flatten().view(dtype)
