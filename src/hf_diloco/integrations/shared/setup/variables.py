"""Warns about ``HF_DILOCO_*`` variables that have no effect, so that no script trains alone by accident."""

import dataclasses
import difflib
import functools
import logging
import os
import re
from collections.abc import Iterator

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.core.setting_names import advise_on_name
from hf_diloco.integrations.shared.setup.rank_store import is_first_rank

logger = logging.getLogger(__name__)

_PREFIX = "HF_DILOCO_"
_SYNCER = "HF_DILOCO_SYNCER"
_CONNECTION = (_SYNCER, "HF_DILOCO_TOKEN", "HF_DILOCO_TOKEN_FILE", "HF_DILOCO_LEARNER_ID")
SETTINGS = (
    *(field.name for field in dataclasses.fields(DiLoCoPlugin)),
    "address_file", "attach", "distribute_data", "kernels", "learner_threads", "lifecycle_file", "log_level",
    "num_ranks", "own_arguments", "own_data", "proxy", "replay_outputs", "run_date", "same_data", "saved_marker",
    "shared_directory", "syncer_secret", "syncer_secret_file", "syncer_threads", "turn_holder",
)  # fmt: skip
# Kubernetes defines such variables in every pod, for a service whose name starts with hf-diloco.
_SERVICE_LINK = re.compile(r"\w+_(SERVICE_HOST=|SERVICE_PORT|PORT_\d+_|PORT=tcp://)")
# DILOCO_TOKEN is this similar to HF_DILOCO_TOKEN, and HF_TOKEN is not.
_MIN_SIMILARITY = 0.85


def check_variables(plugin: DiLoCoPlugin) -> None:
    """Warn once about each variable that is misspelled or was set too late, and about a missing address."""
    if is_first_rank():
        for problem in (*_unknown_variables(), *_late_variables(plugin), *_missing_address(plugin)):
            _warn_once(problem)


@functools.cache
def _warn_once(problem: str) -> None:
    logger.warning("%s", problem)


def _variable(setting: str) -> str:
    return _PREFIX + setting.upper()


def _unknown_variables() -> Iterator[str]:
    for name in sorted(os.environ.keys() - set(map(_variable, SETTINGS))):
        if name.upper().startswith(_PREFIX):
            if not _SERVICE_LINK.match(f"{name}={os.environ[name]}"):
                advice = advise_on_name(name[len(_PREFIX) :], SETTINGS, _variable)
                yield f"hf-diloco ignores the unknown variable {name}. {advice}"
            continue
        for meant in difflib.get_close_matches(name.upper(), _CONNECTION, n=1, cutoff=_MIN_SIMILARITY):
            if meant not in os.environ:
                yield f"hf-diloco ignores the variable {name}. Did you mean {meant}?"


def _late_variables(plugin: DiLoCoPlugin) -> Iterator[str]:
    late = [name for name, text in plugin._variables.items() if os.environ.get(name) not in (text, None, "")]
    if late:
        consequence = "" if plugin.syncer else ", and this script trains alone"
        yield (
            f"hf-diloco ignores the new value of {', '.join(late)}{consequence}. Set the variables before you create "
            "the DiLoCoCallback or DiLoCoPlugin, or create a new one."
        )


def _missing_address(plugin: DiLoCoPlugin) -> Iterator[str]:
    is_turned_off = _SYNCER not in plugin._variables
    if plugin.syncer or is_turned_off or os.environ.get(_SYNCER):
        return
    given = [name for name in (*_CONNECTION, "HF_DILOCO_ADDRESS_FILE") if name in os.environ]
    if given or plugin.token or plugin.token_file or plugin.learner_id is not None:
        state = "empty" if _SYNCER in given else "not set"
        to_silence = f"unset {' and '.join(given)}" if given else "pass syncer=None"
        yield (
            f"This script trains alone, because {_SYNCER} is {state}. To join a run, export {_SYNCER}=HOST:PORT with "
            f"the address that `hf-diloco syncer` prints. To train alone without this warning, {to_silence}."
        )
