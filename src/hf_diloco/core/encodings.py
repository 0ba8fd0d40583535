"""Maps the wire formats that users choose to the encodings of algorithm/codec.py.

A wire format sets the size of a payload, and an encoding its bits. Each format has an encoding of the same name, which
never changes, because stored runs depend on it. Messages that request or carry a payload name its encoding. Settings,
link plans, the event tape and the status name only the format.
"""

from __future__ import annotations

from hf_diloco.core.revisions import REVISIONS
from hf_diloco.core.settings import WIRE_FORMATS, SyncerConfig

_REVISED = {"int4": "int4-even"}
_FORMATS = {encoding: wire_format for wire_format, encoding in _REVISED.items()}
ENCODINGS = (*_FORMATS, *WIRE_FORMATS)


def has_original_encodings(config: SyncerConfig) -> bool:
    """Return whether a run was started by a release up to 0.10, or follows the paper, whose int4 is E3M0."""
    follows_paper = config.preset == "paper" or config.on_arrival == "overwrite"
    return follows_paper or not REVISIONS[config.revision].has_revised_encodings


def encoding_of(wire_format: str, config: SyncerConfig) -> str:
    """Return the encoding that a run uses for a wire format."""
    return wire_format if has_original_encodings(config) else _REVISED.get(wire_format, wire_format)


def noise_encoding_of(wire_format: str, config: SyncerConfig) -> str:
    """Return the encoding whose noise floor applies when a run orthogonalizes updates of a wire format.

    The floor of int2 leaves most weak directions unamplified, which costs more than amplifying some of its noise.
    """
    if wire_format == "int2" and not has_original_encodings(config):
        return encoding_of("int4", config)
    return encoding_of(wire_format, config)


def format_of(encoding: str) -> str:
    """Return the wire format that an encoding belongs to."""
    return _FORMATS.get(encoding, encoding)
