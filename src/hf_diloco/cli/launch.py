"""``hf-diloco launch``."""

from __future__ import annotations

import shlex
import sys
from typing import Annotated, Any

import typer
from rich.console import Console

from hf_diloco.cli.options import (
    AccelerateConfig,
    Advertise,
    MetricsPort,
    ReportTo,
    RunDir,
    Script,
    ScriptArgs,
    as_flags,
    with_settings,
)
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.errors import ConfigError
from hf_diloco.launcher.commands import names_of_gpus, plan_launchers
from hf_diloco.launcher.supervisor import LocalRun, new_run_dir
from hf_diloco.monitoring.display import Display
from hf_diloco.monitoring.formatting import shorter
from hf_diloco.syncer.disk.run_directory import RunDirectory

_RESTARTS = 10  # what --restart means


@with_settings
def launch(
    script: Script,
    settings: dict[str, Any],
    num_learners: Annotated[int | None, typer.Option(min=1, help="How many learners to start.")] = None,
    script_args: ScriptArgs = None,
    run_dir: RunDir = None,
    resume: Annotated[
        bool,
        typer.Option(
            "--resume",
            help="Go on with the run in DIR, with the settings it began with. Learners get its parameters; optimizer "
            "and data position come from their own checkpoints if the script resumes from them.",
        ),
    ] = False,
    accelerate_config: AccelerateConfig = None,
    nproc_per_learner: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            min=1,
            show_default=False,
            help="Processes of each learner: one a GPU, or N on the CPU. Default: as many as FILE says, or 1. GPUs are "
            "given to one learner after the other; if they do not last, learners share them.",
        ),
    ] = None,
    restart: Annotated[
        bool,
        typer.Option("--restart", help=f"Start what dies again. Short for --max-restarts {_RESTARTS}."),
    ] = False,
    max_restarts: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            min=0,
            show_default="0",
            help="How often in a row each learner is started again that ended with another exit code than 0, before it "
            "is given up: at once; if it dies again before it was merged, after 1 s, 2 s, ... 1 min. A merge starts "
            "the count anew. The syncer is started again in any case if it was killed.",
        ),
    ] = None,
    grace_seconds: Annotated[
        float,
        typer.Option(
            metavar="SECONDS",
            min=0,
            help="How long learners that are told to stop have for draining (a third of it) and saving, before they "
            "are killed.",
        ),
    ] = 30.0,
    listen: Annotated[
        str,
        typer.Option(metavar="HOST:PORT", help="Where the syncer listens; 0.0.0.0:29600 lets other machines join."),
    ] = "127.0.0.1:0",
    advertise: Advertise = None,
    report_to: ReportTo = None,
    metrics_port: MetricsPort = None,
) -> None:
    """Train on this machine: a syncer and its learners.

    Everything after SCRIPT belongs to the script. Exit code 0: the run came to its end and every learner ended with
    0. Ctrl-C or SIGTERM: the learners ship what they have, take leave and save, then the syncer writes the model it
    has; the exit code is 1, since the run is not done, and no process is left behind. Ctrl-C once more: at once.
    """  # fmt: skip
    if num_learners is None:
        raise ConfigError(
            "how many learners? Options of launch go before the script: hf-diloco launch --num-learners 2 "
            f"{script} ..., those after it are the script's own."
        )
    if resume and run_dir is None:
        raise ConfigError("--resume goes on with an earlier run: give its --run-dir.")
    if not resume:
        settings = {"expected_learners": num_learners, "num_shards": num_learners, **settings}
        _check(SyncerConfig(**settings), num_learners)
    launchers = plan_launchers(num_learners, accelerate_config or [], nproc_per_learner, names_of_gpus())
    directory = RunDirectory(run_dir or new_run_dir())
    with directory:  # refuses one that is in use before anything in it is touched
        if resume:
            settings = _settings_to_resume(directory, settings)
        elif directory.has_checkpoints:
            raise ConfigError(
                f"the run directory {directory.path} already holds an earlier run; choose another --run-dir, or go on "
                "with it: --resume."
            )
        directory.address.unlink(missing_ok=True)  # learners are told the new one: no need for the port it had
    config = SyncerConfig(**settings)
    if max_restarts is None:
        max_restarts = _RESTARTS if restart else 0
    run = LocalRun(
        directory,
        launchers,
        [str(script), *(script_args or [])],
        grace_seconds=grace_seconds,
        max_restarts=max_restarts,
        listen=listen,
    )
    options = {"advertise": advertise, "report_to": report_to, "metrics_port": metrics_port}
    flags = as_flags(settings | {name: value for name, value in options.items() if value is not None})
    with Display(Console(highlight=False), directory.path) as display:
        good = run.run(display, flags, config.num_shards or num_learners)
        if run.may_go_on:
            added = [] if run_dir else ["--run-dir", str(shorter(directory.path))]
            words = [*([] if resume else ["--resume"]), *added, *sys.argv[sys.argv.index("launch") + 1 :]]
            display.message(f"To go on with the run: hf-diloco launch {shlex.join(words)}")
    if not good:
        raise typer.Exit(1)


def _check(config: SyncerConfig, num_learners: int) -> None:
    if config.expected_learners > num_learners:
        raise ConfigError(
            f"--expected-learners {config.expected_learners} is above --num-learners {num_learners}: nobody would "
            "train before more are started by hand. Leave it away, or start the syncer alone: hf-diloco syncer."
        )


def _settings_to_resume(directory: RunDirectory, given: dict[str, Any]) -> dict[str, Any]:
    if not directory.has_run:
        raise ConfigError(f"--resume: {directory.path} holds no run to go on with. Leave --resume away to begin one.")
    settings = directory.settings_of_run(given)
    return {name: value for name, value in settings.items() if value is not None}
