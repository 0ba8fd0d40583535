"""Stores the changes of the auxiliary state in the journal, between two checkpoints."""

from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

import xxhash
from torch import Tensor

from hf_diloco.core.packing import pack_tensors, unpack_tensors
from hf_diloco.storage import events
from hf_diloco.storage.files import NotWrittenError
from hf_diloco.storage.journal import Journal, read_entry
from hf_diloco.storage.tape import Tape


def write_auxiliary(journal: Journal, tape: Tape, values: Mapping[str, Tensor], outer_step: int) -> None:
    """Append new values to the journal. If that cannot be written, only the next checkpoint stores them."""
    payload = pack_tensors(values)
    try:
        place = journal.append(payload)
    except NotWrittenError as error:
        if not journal.lacks_buffers:
            tape.warn(f"{error} Until the next checkpoint, the model's newest buffers are only in memory.")
        journal.lacks_buffers = True
    else:
        tape.record(events.State(outer_step=outer_step, journal=place, num_bytes=len(payload), digest=_digest(payload)))


def read_auxiliary(directory: Path, entries: Iterable[events.State]) -> Iterator[tuple[dict[str, Tensor], int]]:
    """Yield the values and the step of each intact entry. No entry depends on an earlier one."""
    for entry in entries:
        payload = read_entry(directory, entry.journal, entry.num_bytes)
        if payload is not None and _digest(payload) == entry.digest:
            yield unpack_tensors(payload), entry.outer_step


def _digest(payload: Tensor) -> str:
    return xxhash.xxh3_64_hexdigest(payload.numpy().data)
