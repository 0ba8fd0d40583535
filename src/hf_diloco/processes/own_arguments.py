"""Expands ``{learner_id}`` in a program's arguments, and tells whether one of them may select the learner's data.

Such an argument declares that the learner has its own data, unless it is known to name an output or a seed.
"""

import json
import os
import re
from collections.abc import Iterable, Sequence
from itertools import pairwise
from pathlib import Path

from hf_diloco.processes.target import LEARNER_ID_PLACEHOLDER

_VALUES = "HF_DILOCO_OWN_ARGUMENTS"  # The program may start itself again, or train in a child process.
_ASSIGNMENT = re.compile(r"([-+\w.]+)=(.*)", re.DOTALL)
# These options of Transformers and Accelerate say where a learner keeps what it writes.
_OUTPUT_OPTIONS = (
    "output_dir", "logging_dir", "project_dir", "cache_dir", "run_name", "hub_model_id", "resume_from_checkpoint",
)  # fmt: skip


def expand_arguments(argv: Sequence[str], learner_id: str) -> list[str]:
    """Return the arguments with the id, and remember the values that contain it for :func:`may_select_data`."""
    values = []
    for previous, word in pairwise(["", *argv]):
        option, value = previous if previous.startswith("-") else "", word
        if not _selects_no_data(option) and (assignment := _ASSIGNMENT.fullmatch(word)):
            option, value = assignment.groups()
        if LEARNER_ID_PLACEHOLDER in word and not _selects_no_data(option):
            values.append(value.replace(LEARNER_ID_PLACEHOLDER, learner_id))
    if values:
        os.environ[_VALUES] = json.dumps(values)
    return [word.replace(LEARNER_ID_PLACEHOLDER, learner_id) for word in argv]


def may_select_data(outputs: Iterable[str]) -> bool:
    """Return whether an argument had the placeholder, other than for one of these paths and names of outputs."""
    values = json.loads(os.environ.get(_VALUES) or "[]")
    return not {Path(value).absolute() for value in values} <= {Path(output).absolute() for output in outputs}


def _selects_no_data(option: str) -> bool:
    """Recognize ``--output_dir``, ``--data-seed`` and a configuration key such as ``training.output_dir``."""
    name = option.lstrip("-+").rpartition(".")[2].replace("-", "_")
    # Another seed gives another split of the same corpus, in which one learner trains on what the others hold out.
    is_seed = name.lower().endswith(("seed", "random_state"))
    return (is_seed or name in _OUTPUT_OPTIONS) and "=" not in option
