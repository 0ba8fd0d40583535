"""Implements the ``hf-diloco launch`` command."""

import os
import shlex
import sys
from functools import partial
from typing import Annotated, Any

import typer
from rich.console import Console

from hf_diloco.cli import options
from hf_diloco.cli.commands.join import Attach, attach_argument
from hf_diloco.cli.signals import on_stop_signal
from hf_diloco.core.masking import is_secret_value
from hf_diloco.errors import ConfigError
from hf_diloco.launcher.config_file import job_defaults
from hf_diloco.launcher.ray.backend import RayBackend
from hf_diloco.launcher.run import Run
from hf_diloco.launcher.worker import DEFAULT_MAX_RESTARTS
from hf_diloco.processes.target import NOT_ATTACHABLE
from hf_diloco.storage.resume_command import remember_resume_command, resume_advice
from hf_diloco.syncer.monitoring.display import Display
from hf_diloco.syncer.monitoring.formatting import shorter

_ray_option = partial(typer.Option, rich_help_panel="Ray cluster")


@options.with_resumable_settings
@options.with_job_options
def launch(
    script: options.Script,
    script_args: options.ScriptArgs = None,
    *,
    job: dict[str, Any],
    settings: dict[str, Any],
    resume: Annotated[
        bool, typer.Option("--resume", help="Resume the run in --run-dir with its stored settings, or extend it.")
    ] = False,
    rollback_to: Annotated[int | None, options.rollback_option(note="Requires --resume.")] = None,
    skip_data: options.SkipData = False,
    weights: options.Weights = None,
    restart: Annotated[
        bool, typer.Option("--restart", help=f"Restart failed learners. Same as --max-restarts {DEFAULT_MAX_RESTARTS}.")
    ] = False,
    accelerate_config: options.AccelerateConfig = None,
    module: options.Module = False,
    no_attach: options.NoAttach = False,
    env: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME=VALUE",
            help="Set an environment variable for the learners. NAME alone forwards its current value. Repeatable.",
            rich_help_panel=options.LEARNERS,
        ),
    ] = None,
    backend: Annotated[
        str,
        _ray_option(
            metavar="local|ray", help="Run learners on this machine, or on the Ray cluster that it belongs to."
        ),
    ] = "local",
    ray_address: Annotated[
        str | None,
        _ray_option(metavar="HOST:PORT", show_default="RAY_ADDRESS, or detected", help="Address of the Ray head node."),
    ] = None,
    nodes_per_learner: Annotated[
        int,
        _ray_option(metavar="N", min=1, help="Divide each learner's GPUs among N nodes."),
    ] = 1,
    cpus_per_learner: Annotated[
        int | None,
        _ray_option(metavar="N", min=1, show_default="1 per process", help="CPUs to reserve for each learner."),
    ] = None,
    wait_for_resources: Annotated[
        bool,
        _ray_option(
            "--wait-for-resources",
            help="Wait for new nodes if a learner fits on no current ones. Use this with autoscaling.",
        ),
    ] = False,
    no_upload: Annotated[
        bool,
        _ray_option("--no-upload", help="Do not upload the working directory, because the nodes already have it."),
    ] = False,
    attach: Attach = None,
) -> None:
    """Start a syncer and learners, and train.

    Example: hf-diloco launch --num-learners 2 train.py --learning_rate 1e-4

    A Trainer script needs no changes, nor does a typical Accelerate loop over a prepared dataloader. Put
    options before SCRIPT: everything after it is passed to the script, with {learner_id} replaced by each learner's id.

    Ctrl-C or SIGTERM stops the run gracefully and saves the global model. A second Ctrl-C kills the learners. The exit
    code is 0 if the run finished with a complete model and no learner failed permanently, 78 if a learner
    exited with 78, and 1 otherwise.
    """
    command = options.script_command(script, script_args, module)
    specified = {*job, *job_defaults(accelerate_config or ())}
    if "num_learners" not in specified:
        raise ConfigError(
            "--num-learners is required. Put it before the script: hf-diloco launch --num-learners 2 "
            f"{shlex.join(options.script_command(script, None, module))} ..."
        )
    if backend not in ("local", "ray"):
        raise ConfigError(f"--backend {backend!r} is not supported. Use local or ray.")
    ray = RayBackend(
        address=ray_address,
        nodes_per_learner=nodes_per_learner,
        cpus_per_learner=cpus_per_learner,
        wait_for_resources=wait_for_resources,
        upload=not no_upload,
    )
    if backend != "ray" and ray != RayBackend():
        raise ConfigError(
            "--ray-address, --nodes-per-learner, --cpus-per-learner, --wait-for-resources and --no-upload require "
            "--backend ray."
        )
    if restart:
        job.setdefault("max_restarts", DEFAULT_MAX_RESTARTS)
    run = Run(
        command,
        config=settings,
        resume=resume,
        rollback_to=rollback_to,
        skip_data=skip_data,
        weights=weights,
        backend=ray if backend == "ray" else None,
        accelerate_config=accelerate_config or (),
        attach=attach_argument(attach, no_attach),
        env=dict(map(_parse_variable, env or ())),
        **job,
    )
    console = Console(highlight=False)
    with Display(console, run.run_dir, explains_batch=True) as display, on_stop_signal(run.request_stop):
        run.start(display)
        added = [] if resume else ["--resume"]
        added += [] if "run_dir" in specified else ["--run-dir", str(shorter(run.run_dir))]
        argv = [*added, *sys.argv[sys.argv.index("launch") + 1 :]] if "launch" in sys.argv else added
        resume_command = ["hf-diloco", "launch", *argv]
        remember_resume_command(run.run_dir, shlex.join(resume_command))
        result = run.wait()
        is_refused = NOT_ATTACHABLE in result.failed_learners.values()
        status = run.status()
        has_progress = resume or status is None or status.merges > 0
        if result.resumable and is_refused and not has_progress:
            # The remedy is often another unit of length, which a resumed run cannot take.
            display.message("Nothing was merged. Fix the cause of the failure, and launch with a new run directory.")
        elif result.resumable:
            has_failures = result.failed_syncers or result.failed_learners
            advice = "Fix the cause of the failure first. " if has_failures else ""
            display.message(advice + resume_advice(shorter(run.run_dir), resume_command))
    if not result.ok:
        raise typer.Exit(NOT_ATTACHABLE if is_refused else 1)


def _parse_variable(assignment: str) -> tuple[str, str]:
    name, equals, value = assignment.partition("=")
    if not name or not (equals or name in os.environ):
        shown = "..." if is_secret_value(name) else name + equals  # the value may be a secret
        raise ConfigError(f"--env {shown!r} must be NAME=VALUE or the name of a variable that is set.")
    return name, value if equals else os.environ[name]
