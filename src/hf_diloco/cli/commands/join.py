"""Implements the ``hf-diloco join`` command."""

import contextlib
import os
import sys
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.console import Console

from hf_diloco.cli import options
from hf_diloco.cli.signals import on_stop_signal
from hf_diloco.config import DiLoCoPlugin, split_address
from hf_diloco.errors import ConfigError, SyncerUnreachableError
from hf_diloco.launcher.accelerate_config import saved_config_file
from hf_diloco.launcher.commands import plan_launchers, training_command
from hf_diloco.launcher.config_file import read_config_file
from hf_diloco.launcher.devices import names_of_gpus
from hf_diloco.launcher.instructions import own_command
from hf_diloco.launcher.join import JoinedLearner, JoinOutcome
from hf_diloco.launcher.worker import DEFAULT_MAX_RESTARTS, DEFAULT_SHUTDOWN_SECONDS
from hf_diloco.processes.target import NOT_ATTACHABLE
from hf_diloco.syncer.monitoring.display import Display

Attach = Annotated[
    str | None,
    typer.Option(
        metavar="loop|trainer",
        show_default="predicted from the script",
        help="Which training joins the run if the script has several stages: its first Accelerate loop or its first "
        "Trainer.",
        rich_help_panel=options.LEARNERS,
    ),
]


def attach_argument(attach: str | None, no_attach: bool) -> bool | str:
    """Combine `--attach` and `--no-attach`, which exclude each other."""
    if attach and no_attach:
        raise ConfigError("--attach and --no-attach contradict each other. Pass only one of them.")
    return attach or not no_attach


def _exit_code_option(text: str) -> Any:
    return typer.Option(metavar="CODE", min=0, max=125, help=text, rich_help_panel=options.LEARNERS)


def join(
    address: Annotated[str, typer.Argument(metavar="HOST:PORT", help="Address of the syncer.")],
    script: options.OptionalScript = None,
    script_args: options.ScriptArgs = None,
    token_file: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            show_default="HF_DILOCO_TOKEN_FILE",
            help="The auth token: a copy of the file `token` in the syncer's run directory.",
        ),
    ] = None,
    fetch_job: Annotated[
        bool,
        typer.Option(
            "--fetch-job",
            help="Download the run's script and files, and run them in place of SCRIPT. This lets the syncer's owner "
            "run any code on this machine.",
        ),
    ] = False,
    learner_id: Annotated[
        int | None,
        typer.Option(
            metavar="ID",
            min=0,
            envvar="HF_DILOCO_LEARNER_ID",
            show_default="assigned by the syncer",
            help="Use this learner id, for example to replace a learner whose machine is gone.",
        ),
    ] = None,
    accelerate_config: Annotated[
        Path | None, options.config_file_option("Accelerate config file for this learner, instead of the saved one.")
    ] = None,
    nproc_per_learner: Annotated[
        int | None, options.job_option("nproc_per_learner", show_default="from the Accelerate config, or 1 per GPU")
    ] = None,
    module: options.Module = False,
    max_restarts: Annotated[int, options.job_option("max_restarts", show_default=True)] = DEFAULT_MAX_RESTARTS,
    shutdown_seconds: Annotated[float, options.job_option("shutdown_seconds")] = DEFAULT_SHUTDOWN_SECONDS,
    no_attach: options.NoAttach = False,
    state_dir: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            show_default="runs/joined-<run id>",
            help="Directory for the learner's log and the file that keeps its assigned id stable.",
            rich_help_panel=options.LEARNERS,
        ),
    ] = None,
    epochs: Annotated[float | None, options.job_option("epochs")] = None,
    gpus_per_learner: Annotated[
        int | None,
        options.job_option(
            "gpus_per_learner",
            min=1,
            help="GPUs of this learner, with one process on each unless --nproc-per-learner is lower.",
        ),
    ] = None,
    attach: Attach = None,
    stopped_exit_code: Annotated[int, _exit_code_option("Exit code after a graceful stop, such as a preemption.")] = 1,
    no_syncer_exit_code: Annotated[
        int, _exit_code_option("Exit code if no syncer responds within the join timeout, as after the end of a run.")
    ] = 1,
) -> None:
    """Add a learner on this machine to a run, and restart it if it fails.

    Example: hf-diloco join 10.0.0.5:29600 --token-file token train.py

    The syncer assigns a learner id. The learner keeps it across restarts, and when you repeat the command on the same
    machine in the same directory. In ARGS, {learner_id} is replaced by the id.

    Ctrl-C or SIGTERM makes the learner send its updates, save and leave. The exit code is 0 if the script ran to
    completion, 78 if a restart would not help, and by default 1 otherwise.
    """
    split_address(address, name="HOST:PORT")
    if fetch_job and (script is not None or module):
        raise ConfigError("--fetch-job runs the script that the run holds. Omit either it or your own script.")
    if not fetch_job and script is None:
        raise ConfigError("Pass the training script, or --fetch-job to run the one that the syncer was started with.")
    command = None
    if script is not None:
        command = training_command(options.script_command(script, script_args, module), attach=not no_attach)
    token: dict[str, Any] = {"token_file": str(token_file), "token": None} if token_file else {}
    length: dict[str, Any] = {} if epochs is None else {"epochs": epochs}
    section = read_config_file(accelerate_config).section if accelerate_config else {}
    timeout = {name: value for name, value in section.items() if name == "join_timeout_seconds"}
    if os.environ.get("HF_DILOCO_JOIN_TIMEOUT_SECONDS"):  # overrides the config file
        timeout = {}
    connection = DiLoCoPlugin(syncer=address, learner_id=learner_id or 0, **token, **length, **timeout)
    if not (connection.token or connection.token_file):
        raise ConfigError(
            "The auth token is missing. Copy the file `token` from the syncer's run directory to this machine, and "
            "pass --token-file before the script."
        )
    gpus = names_of_gpus()
    config_files = [accelerate_config] if accelerate_config else []
    has_config = accelerate_config or saved_config_file()
    num_processes = nproc_per_learner or gpus_per_learner or (None if has_config else len(gpus))
    (launcher,) = plan_launchers(1, config_files, num_processes, gpus, gpus_per_learner)
    learner = JoinedLearner(
        connection,
        launcher,
        command,
        learner_id=learner_id,
        state_dir=state_dir,
        max_restarts=max_restarts,
        grace_seconds=shutdown_seconds,
        has_fixed_ranks=nproc_per_learner is not None,
        attach=attach_argument(attach, no_attach),
    )
    display = Display(Console(highlight=False))
    try:
        with on_stop_signal(learner.request_stop):
            ending = learner.run(display, _echo)
    except SyncerUnreachableError as error:
        typer.echo(f"Error: {error}", err=True)
        ending = JoinOutcome.NO_SYNCER
    if ending is JoinOutcome.STOPPED:
        if stopped_exit_code:
            display.message(f"The exit code is {stopped_exit_code} only because the script has not run to its end.")
        display.message(f"To rejoin the run: {own_command()}")
    elif ending is JoinOutcome.FINISHED:
        display.message("This learner is done. The syncer writes the global model to `model` in its run directory.")
    codes = {
        JoinOutcome.FINISHED: 0,
        JoinOutcome.STOPPED: stopped_exit_code,
        JoinOutcome.NO_SYNCER: no_syncer_exit_code,
        JoinOutcome.REFUSED: NOT_ATTACHABLE,
        JoinOutcome.FAILED: 1,
    }
    raise typer.Exit(codes[ending])


def _echo(output: bytes) -> None:
    with contextlib.suppress(OSError):  # a full disk or closed terminal must not end training
        sys.stdout.buffer.write(output)
        sys.stdout.flush()
