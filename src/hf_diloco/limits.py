"""The limits of the commands' inputs, far above real use. Beyond them, a command would hang or run out of memory.

They apply to what a user passes, not to what a run has stored.
"""

import errno
import json
import math
import os
from collections.abc import Mapping
from typing import Any

from hf_diloco.errors import ConfigError, Setting

_LEARNER_COUNTS = ("num_learners", "expected_learners", "min_quorum", "recipe_learners", "num_scavenged_learners")
_MAXIMA = {
    **dict.fromkeys(_LEARNER_COUNTS, 10**4),
    **dict.fromkeys(("nproc_per_learner", "gpus_per_learner", "nodes_per_learner", "syncer_cores"), 10**5),
    **dict.fromkeys(("num_processes", "num_machines"), 10**5),  # in an Accelerate config file
    **dict.fromkeys(("num_fragments", "num_shards", "lora_rank", "num_sites"), 10**5),
    **dict.fromkeys(("days", "num_seeds"), 10**4),
    "num_parameters": 10**13,
    "total_tokens": 10**18,
}
_MAX_SECONDS = 10**9  # The waits of the standard library overflow at nine times this.
_MAX_NUMBER = 10**15  # A float holds it exactly, and a message still holds its multiples.
MAX_LAYERS = 10**4
MAX_COMBINATIONS = 10**4  # of the options of `simulate`
MAX_SIMULATED_EVENTS = 10**9
MAX_FAULTS = 10**6  # that `chaos` injects
MAX_CONFIG_BYTES = 1 << 18  # of a config file or a token
MAX_FILE_BYTES = 1 << 26  # of a script, a model's config.json, or the status or settings of a run
MAX_NESTING = 16
MAX_ALIASES = 16  # in YAML, where each one can double the size of the content


def check_limits(values: Mapping[str, Any]) -> None:
    """Raise `ConfigError` if a number is above the limit for its name. Most settings decide themselves on infinity."""
    for name, value in values.items():
        if name == "seed" or not isinstance(value, int | float) or (value == math.inf and name not in _MAXIMA):
            continue
        maximum = _MAXIMA.get(name, _MAX_SECONDS if name.endswith("seconds") else _MAX_NUMBER)
        if value > maximum:
            raise ConfigError(Setting(name, value), f" is above the limit of {maximum:,}. Lower it.")


def check_limit(what: str, number: float, maximum: int) -> None:
    """Raise `ConfigError` if a number that is not a setting is above its limit. ``what`` begins the sentence."""
    if number > maximum:
        raise ConfigError(f"{what} is {number:,.0f}, which is above the limit of {maximum:,}. Lower it.")


def check_size(path: str | os.PathLike[str]) -> None:
    """Raise `ConfigError` if a file that another library will read at once is above `MAX_FILE_BYTES`."""
    if os.path.getsize(path) > MAX_FILE_BYTES:
        raise ConfigError(f"{path} is above the limit of {MAX_FILE_BYTES:,} bytes. Check that it is the right file.")


def read_text(path: str | os.PathLike[str] | int, max_bytes: int = MAX_FILE_BYTES) -> str:
    """Read a file in UTF-8, or in the encodings with a byte order mark that Windows tools write.

    Args:
        path: The file, or a descriptor that stays open.
        max_bytes: The limit of its size.

    Raises:
        OSError: The file is unreadable or too large.
        UnicodeDecodeError: It is not text.
    """
    with open(path, "rb", closefd=not isinstance(path, int)) as file:
        content = file.read(max_bytes + 1)
    if len(content) > max_bytes:
        raise OSError(errno.EFBIG, f"The file is above the limit of {max_bytes:,} bytes")
    return content.decode(json.detect_encoding(content))


def read_json(path: str | os.PathLike[str] | int) -> Any:
    """Read a JSON file. Raise `OSError` if it is unreadable or too large, and `ValueError` if it is malformed."""
    try:
        return json.loads(read_text(path))
    except RecursionError:
        raise ValueError("The file is nested too deeply") from None
