"""Gives each learner its own run in Accelerate's experiment trackers."""

import os
from collections.abc import Callable
from typing import Any

from accelerate import Accelerator

from hf_diloco.integrations.shared.overrides import temporarily
from hf_diloco.integrations.shared.tracker_runs import learner_name

_NAME_OPTIONS = {"wandb": "name", "trackio": "name", "mlflow": "run_name", "swanlab": "experiment_name"}


def init_trackers(
    accelerator: Accelerator,
    learner_id: int | None,
    original: Callable[..., None],
    project_name: str,
    config: dict[str, Any] | None = None,
    init_kwargs: dict[str, dict[str, Any]] | None = None,
) -> None:
    """Call ``accelerator.init_trackers`` with the learner's id in the run names and in the logging directory."""
    learner = f"learner-{learner_id}"
    given = init_kwargs or {}
    options = {**given, **{tracker: dict(given.get(tracker, {})) for tracker in _NAME_OPTIONS}}
    wandb = options["wandb"]
    wandb.setdefault("name", os.environ.get("WANDB_NAME"))
    wandb.setdefault("group", os.environ.get("WANDB_RUN_GROUP") or wandb["name"] or project_name)
    if run_id := wandb.get("id") or os.environ.get("WANDB_RUN_ID"):
        wandb["id"] = learner_name(run_id, learner_id)
    for tracker, key in _NAME_OPTIONS.items():
        options[tracker][key] = f"{options[tracker].get(key) or project_name}-{learner}"
    settings = accelerator.project_configuration
    shared = settings.logging_dir
    with temporarily(settings, "logging_dir", shared and os.path.join(shared, learner)):
        original(project_name, config, options)
