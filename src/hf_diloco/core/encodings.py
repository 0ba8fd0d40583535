"""Maps the wire formats that users choose to the encodings of algorithm/codec.py.

A wire format sets the size of a payload, and an encoding its bits. Each format has an encoding of the same name, which
never changes, because stored runs depend on it. Messages that request or carry a payload name its encoding. Settings,
link plans, the event tape and the status name only the format.
"""

from hf_diloco.core.settings import WIRE_FORMATS, SyncerConfig

_DEFAULT_ENCODINGS = {"int4": "int4-even"}
_FORMATS = {encoding: wire_format for wire_format, encoding in _DEFAULT_ENCODINGS.items()}
ENCODINGS = (*_FORMATS, *WIRE_FORMATS)


def has_paper_encodings(config: SyncerConfig) -> bool:
    """Return whether a run follows the paper, whose int4 is E3M0."""
    return config.preset == "paper" or config.on_arrival == "overwrite"


def encoding_of(wire_format: str, config: SyncerConfig) -> str:
    """Return the encoding that a run uses for a wire format."""
    return wire_format if has_paper_encodings(config) else _DEFAULT_ENCODINGS.get(wire_format, wire_format)


def noise_encoding_of(wire_format: str, config: SyncerConfig) -> str:
    """Return the encoding whose noise floor applies when a run orthogonalizes updates of a wire format.

    The floor of int2 leaves most weak directions unamplified, which costs more than amplifying some of its noise.
    """
    if wire_format == "int2" and not has_paper_encodings(config):
        return encoding_of("int4", config)
    return encoding_of(wire_format, config)


def format_of(encoding: str) -> str:
    """Return the wire format that an encoding belongs to."""
    return _FORMATS.get(encoding, encoding)
