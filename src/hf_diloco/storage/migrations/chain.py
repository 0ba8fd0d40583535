"""Runs a chain of conversions on a stored record.

| Format | Release |
|---|---|
| 1 | 0.1, which wrote no ``format.json`` |
| 2 | 0.2 and 0.3 |
| 3 to 13 | 0.4 to 0.14 |
| 14 | 0.15 |
| 15 | 0.16 |

Since format 14, a checkpoint states its format, and skips the steps that it does not need. Other records go through
their whole chain, because a resumed run mixes the formats of several releases in one directory, and even on one tape.
A step must therefore recognize by its keys whether a record needs it, and leave any other record unchanged.
"""

import copy
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

Record = dict[str, Any]  # plain JSON values
FIRST_FORMAT = 1


class Step(NamedTuple):
    """Converts the records of one format, and of those before it, to the next format."""

    format: int
    convert: Callable[[Record], None]  # This edits a copy of the record in place.


def migrate(record: Mapping[str, Any], steps: Sequence[Step], stored_format: int = FIRST_FORMAT) -> Record:
    """Return a record in today's format. The argument is not changed."""
    needed = [step for step in steps if step.format >= stored_format]
    converted = copy.deepcopy(dict(record)) if needed else dict(record)
    for step in needed:
        step.convert(converted)
    return converted
