"""Keeps the first learner's description of where the model came from.

Learners send their configuration again, because training and a new stage may change it. Each of them may have loaded
the same base model from another place, such as a private copy, which would not load anywhere else.
"""

import json
from typing import Any

# These keys of PEFT, Transformers and diffusers describe a machine's copy of the model.
_ORIGIN_KEYS = ("base_model_name_or_path", "revision", "_name_or_path", "name_or_path")


def with_first_origin(content: bytes, first: bytes) -> bytes:
    """Return a configuration file with the origin that its earlier version names. Other files stay as they are."""
    try:
        config, earlier = json.loads(content), json.loads(first)
    except ValueError:
        return content
    kept = _merged(config, earlier)
    return content if kept == config else json.dumps(kept, indent=2).encode() + b"\n"


def _merged(config: Any, earlier: Any) -> Any:
    if not (isinstance(config, dict) and isinstance(earlier, dict)):
        return config
    merged = {key: _merged(value, earlier.get(key)) for key, value in config.items()}
    return merged | {key: earlier[key] for key in _ORIGIN_KEYS if key in earlier}
