"""Keeps learners from logging to the same run of an experiment tracker."""

import contextlib
import logging
import os
import re
import sys
from collections.abc import Callable
from functools import partial, wraps
from typing import Any

from wrapt import register_post_import_hook

logger = logging.getLogger(__name__)

_GENERATED_ID = re.compile(r"[a-z0-9]{8}")  # by W&B
_LEARNER_SUFFIX = re.compile(r"-learner-\d+$")


def learner_name(name: str, learner_id: int | str | None) -> str:
    """Return the learner's variant of a run's name or id. Idempotent."""
    suffix = f"-learner-{learner_id}"
    return name.removesuffix(suffix) + suffix


def separate_run_ids(learner_id: int | str | None) -> None:
    """Add the learner's id to the variables that fix a tracker's run. Idempotent."""
    for variable in ("WANDB_RUN_ID", "SWANLAB_RUN_ID"):
        if run_id := os.environ.get(variable):
            os.environ[variable] = learner_name(run_id, learner_id)


def prepare_trackers() -> None:
    """Separate the learners' runs before the script starts one, because it may call ``wandb.init`` itself."""
    if run_id := os.environ.get("WANDB_RUN_ID"):
        os.environ.setdefault("WANDB_RUN_GROUP", run_id)
    if learner_id := os.environ.get("HF_DILOCO_LEARNER_ID"):
        separate_run_ids(learner_id)
    register_post_import_hook(_patch_wandb, "wandb")


def _patch_wandb(module: Any) -> None:
    if hasattr(module, "init"):  # A directory of W&B's logs can also be imported under this name.
        module.init = wraps(module.init)(partial(_init_wandb, module.init))


def _init_wandb(original: Callable[..., Any], *args: Any, **options: Any) -> Any:
    """Call ``wandb.init`` with the learner's variant of a fixed id. A learner without an id asks the syncer now."""
    run_id = options.get("id")
    fixed_id = run_id or os.environ.get("WANDB_RUN_ID")
    learner_id: int | str | None = os.environ.get("HF_DILOCO_LEARNER_ID") or None
    if learner_id is None and isinstance(fixed_id, str) and not _LEARNER_SUFFIX.search(fixed_id):
        # Every process of a learner imports this module, and few need a connection.
        from hf_diloco.integrations.shared.setup.learner_id import current_learner_id

        learner_id = current_learner_id()
    if learner_id is None:
        return original(*args, **options)
    separate_run_ids(learner_id)  # The script may have set the variable itself.
    if isinstance(run_id, str) and run_id != learner_name(run_id, learner_id):
        options["id"] = learner_name(run_id, learner_id)
        if options.get("resume") == "must":  # The run of that id may not exist yet.
            options["resume"] = "allow"
    return original(*args, **options)


def rename_started_run(learner_id: int | None) -> None:
    """Add the learner's id to the name of a W&B run that the script has started, and warn if its id may be shared."""
    run = getattr(sys.modules.get("wandb"), "run", None)
    if run is None or run.disabled:
        return
    if run.name:
        with contextlib.suppress(Exception):  # W&B's service may have ended, which is no reason not to train
            run.name = learner_name(run.name, learner_id)
    if not _GENERATED_ID.fullmatch(run.id) and str(learner_id) not in re.findall(r"\d+", run.id):
        logger.warning(
            "The script has started the W&B run %r. Learners that use the same id overwrite each other's metrics. Add "
            "the learner's id to it, or set HF_DILOCO_SYNCER and import DiLoCoCallback or DiLoCo before wandb.init.",
            run.id,
        )
