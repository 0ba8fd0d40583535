"""Implements the ``hf-diloco syncer`` command."""

import contextlib
import logging
import signal
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.console import Console

from hf_diloco.cli import options
from hf_diloco.config import read_secret_file, split_address
from hf_diloco.core.factories import factory_names
from hf_diloco.core.quality_warnings import outdated_tensors_warning
from hf_diloco.core.settings import SyncerConfig, config_from_dict, config_to_dict
from hf_diloco.errors import ConfigError
from hf_diloco.launcher.epochs import store_epochs
from hf_diloco.launcher.instructions import join_instructions, own_command
from hf_diloco.launcher.job.packing import pack_job
from hf_diloco.launcher.job_options import JobOptions, metrics_address
from hf_diloco.launcher.outcome import RunResult, caveats, cleanup_advice, progress_lines
from hf_diloco.links.port.address_file import advertised_address
from hf_diloco.links.port.starting import StartingPort
from hf_diloco.links.port.tls import is_loopback
from hf_diloco.processes.silence import is_briefly_busy
from hf_diloco.storage.resume_command import RunCommands, launch_arguments, resume_advice
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.status_file import Status, as_status, without_live_values, write_status
from hf_diloco.syncer.history.restore import restore_if_empty
from hf_diloco.syncer.monitoring.algorithm import announce_algorithm
from hf_diloco.syncer.monitoring.display import Display
from hf_diloco.syncer.monitoring.formatting import shorter
from hf_diloco.syncer.monitoring.metrics import serve
from hf_diloco.syncer.monitoring.result import selection_lines
from hf_diloco.syncer.monitoring.tracking import Tracking
from hf_diloco.syncer.remote.failures import read_failures
from hf_diloco.syncer.remote.service import RemoteService
from hf_diloco.syncer.status.completeness import assess, is_incomplete
from hf_diloco.syncer.status.shortfall import describe_causes, left_out_lines, wrong_model_lines

if TYPE_CHECKING:
    from hf_diloco.syncer.service import Syncer

logger = logging.getLogger(__name__)

_REFRESH_SECONDS = 0.5
_INCOMPLETE = 78  # the exit code of a finished run whose model lacks something
_NEW_RUN = "To start a new run, choose another --run-dir."


@options.with_resumable_settings
def syncer(
    listen: Annotated[str, options.job_option("listen", show_default=False)],
    run_dir: Annotated[Path, options.job_option("run_dir", show_default=False)],
    settings: dict[str, Any],
    script: options.OptionalScript = None,
    script_args: options.ScriptArgs = None,
    module: options.Module = False,
    go_back_to: Annotated[
        int | None, options.rollback_option("--go-back-to", note="Repeating the command does not repeat the rollback.")
    ] = None,
    skip_data: options.SkipData = False,
    accelerate_config: Annotated[Path | None, options.config_file_option("The job's Accelerate config file.")] = None,
    advertise: Annotated[str | None, options.job_option("advertise")] = None,
    report_to: Annotated[str | None, options.job_option("report_to")] = None,
    metrics_port: Annotated[str | None, options.job_option("metrics_port")] = None,
    no_tls: Annotated[
        bool,
        typer.Option(
            "--no-tls", help="Disable TLS. Use this only on an encrypted network.", rich_help_panel=options.NETWORK
        ),
    ] = False,
    extend: Annotated[
        bool, typer.Option("--extend", help="Continue a finished run that ended early, or is given a greater length.")
    ] = False,
    print_log: Annotated[
        bool, typer.Option("--print-log", help="Print the log instead of writing it to DIR/logs/syncer.log.")
    ] = False,
    run_epochs: Annotated[  # not `epochs`, which a config file sets for the learners
        float | None,
        options.job_option(
            "epochs",
            "--epochs",
            help="Set or change the run's epochs. Learners need the same number, as in the printed command.",
        ),
    ] = None,
    stopped_exit_code: Annotated[
        int, typer.Option(metavar="CODE", min=0, max=125, help="Exit code after a graceful stop before the run's end.")
    ] = 1,
    launched: Annotated[bool, typer.Option("--launched", hidden=True)] = False,  # Its launcher judges the run.
    weights: options.Weights = None,
) -> None:
    """Start only the syncer, and print the command that adds a learner.

    With SCRIPT, the run stores it as its job, with ARGS and up to 100 MB of files from the current directory, for
    `hf-diloco join --fetch-job`. Credentials and what .gitignore lists are left out.

    When training ends, the syncer writes the global model to DIR/model and exits. After Ctrl-C or SIGTERM, it saves
    the current model and exits with code 1, and the learners keep training. `hf-diloco stop` stops them too. A run
    that has finished with an incomplete model exits with 78, and the summary gives the remedy. Such a model lacks
    some of the data, trained buffers or more than 5 % of its training, or is not the best one that the script saved.

    To resume after a stop or a crash, run the same command again. Running learners reconnect automatically. With
    --mirror, the command also resumes the run on another host.
    """
    host, port = parse_listen(listen)
    JobOptions(epochs=run_epochs, metrics_port=metrics_port)  # validates them
    if script is not None and no_tls:
        raise ConfigError("Machines fetch a job only over TLS. Omit --no-tls, or give the script to `hf-diloco join`.")
    if module and script is None:
        raise ConfigError("-m needs the name of a module.")
    if advertise:
        advertised_address(advertise, port)
    directory = RunDirectory(run_dir)
    with directory, contextlib.ExitStack() as while_loading:
        token = directory.read_or_make_token(tls=not no_tls)
        certificate = None if no_tls else directory.certificate
        while_loading.callback(StartingPort(host, port or _previous_port(directory, host), token, certificate).close)
        restore_if_empty(directory, settings.get("mirror"))
        if directory.has_only_result:
            _report_result(directory, is_continued=extend or go_back_to is not None)
            return
        if directory.has_run:
            settings = directory.settings_of_run(settings)
            port = port or _previous_port(directory, host)
        if advertise:
            directory.advertised.write_text(advertise, encoding="utf-8")
        config = config_from_dict(settings)
        if script is not None:
            words = options.script_command(script, script_args, module)
            typer.echo(_update_job(directory, words, is_continued=extend or go_back_to is not None))
        console = Console(highlight=False)
        directory.read_or_make_run_id()  # `join` asks for it before the first learner connects
        log = None if print_log else directory.logs / "syncer.log"
        with Display(console, directory.path, explains_batch=True) as display, _logging_to(console, log):
            announce_algorithm(config, display.message)
            display.message("Starting the syncer...")
            if no_tls and not is_loopback(host):
                display.message(
                    "Connections are not encrypted (--no-tls). Anyone on this network can read the model.",
                    style="yellow",
                )
            if metrics_port:
                serve(*metrics_address(metrics_port), directory.load_status)
            tracking = Tracking(report_to, directory) if report_to else None

            from hf_diloco.links.syncer_end import NetworkSyncerLinks  # these load torch, which takes seconds
            from hf_diloco.syncer.service import Syncer

            timeout = config.link_timeout_seconds
            links = NetworkSyncerLinks(
                host,
                port,
                token,
                certificate=certificate,
                status=directory.status,
                service=RemoteService,
                link_timeout_seconds=timeout,
            )
            service = Syncer(
                config,
                links,
                directory,
                go_back_to=go_back_to,
                may_extend=extend,
                skip_data=skip_data,
                epochs=run_epochs,
                weights=weights,
            )
            if run_epochs is not None:
                store_epochs(directory, str(run_epochs))
            while_loading.close()
            finished = _serve(service, config, directory, display, tracking, extend=extend, is_launched=launched)
    if not finished and directory.load_status().divergence:  # The same command would diverge again.
        raise typer.Exit(_INCOMPLETE)
    if not finished:
        raise typer.Exit(stopped_exit_code)
    if not launched and is_incomplete(directory.load_status()):
        raise typer.Exit(_INCOMPLETE)


def _update_job(directory: RunDirectory, words: list[str], *, is_continued: bool) -> str:
    """Store the job, unless learners may still be running an earlier one, as after a crash of the syncer."""
    state = directory.load_status().state
    may_change = state == "stopped" or (state == "finished" and is_continued)
    if may_change or not (directory.job.exists() and directory.has_checkpoints):
        return pack_job(directory, words)
    return "The run keeps the job that it has. Edits apply when you resume it after `hf-diloco stop`, or extend it."


def _report_result(directory: RunDirectory, *, is_continued: bool) -> None:
    """Keep a finished run without checkpoints finished, because starting it again would replace its model."""
    ending = f"The run in {directory.path} has ended; its global model is in {directory.model}"
    if is_continued:
        raise ConfigError(
            f"{ending}. It cannot continue, because its checkpoints were deleted. Start a new run from that model, "
            "with another --run-dir."
        )
    typer.echo(f"{ending}\nIts checkpoints were deleted. {_NEW_RUN}")


def _serve(
    service: Syncer,
    config: SyncerConfig,
    directory: RunDirectory,
    display: Display,
    tracking: Tracking | None,
    *,
    extend: bool,
    is_launched: bool = False,
) -> bool:
    """Run the syncer and export the model. Return whether the run finished."""
    from hf_diloco.syncer.status.builder import refresh_final_status  # loads torch

    if service.has_ended and not config.linger_seconds and not extend:
        display.message(f"The run in {directory.path} has ended; its global model is in {directory.model}")
        final = directory.load_status()
        outdated = outdated_tensors_warning(final.outdated_tensors)
        shortfall = assess(final).shortfall
        overlap = final.overlap.warning() if final.overlap and final.overlap.has_missed_examples else ""
        causes = describe_causes(final, shortfall) if shortfall else []
        wrong_model = wrong_model_lines(final, RunCommands(directory.path, final.address))
        problems = [*left_out_lines(final), *causes, outdated, overlap, *wrong_model]
        for line in filter(None, [*problems, *selection_lines(final, directory.model)]):
            display.message(line)
        display.message("To train it further, pass --extend. Unless it ended early, also raise its length.")
        display.message(_NEW_RUN)
        if warning := service.mirror.finish(is_finished=True):  # in case the last upload failed
            display.message(warning, style="yellow")
        if stored := directory.load_status():
            status = refresh_final_status(stored, as_status(service.status()), service.mirror)
            with contextlib.suppress(OSError):
                write_status(directory.status, status.to_dict())
        return True
    if directory.has_checkpoints:
        display.message(f"Continuing the run in {directory.path} with its model and its settings. {_NEW_RUN}")
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: service.stop())
    stopped = threading.Event()
    watcher = threading.Thread(target=_watch, args=(config, directory, display, tracking, stopped), daemon=True)
    watcher.start()

    def announce_linger() -> None:
        if config.linger_seconds and service.status()["state"] == "finished":
            display.message(f"Training has finished. Waiting {config.linger_seconds:g} s for late learners...")

    try:
        service.run(announce_linger)
    finally:
        stopped.set()
        watcher.join()
    values = service.status()
    if values["state"] == "stopped" and any(row.is_connected for row in as_status(values).learners):
        display.message("Learners that are still running keep training, and reconnect when the run resumes.", "yellow")
    status = as_status(without_live_values(values))
    display.end(status)
    if tracking:
        tracking.end(status)
    _summarize(status, directory, display, has_model=service.has_model, is_launched=is_launched)
    return status.state == "finished"


def _summarize(
    status: Status, directory: RunDirectory, display: Display, *, has_model: bool, is_launched: bool
) -> None:
    """Print what the run has trained, where its model is and, after a stop, the command that resumes it."""
    finished = status.state == "finished"
    result = RunResult(
        finished=finished,
        failed_learners={},
        model_dir=directory.model if has_model or finished else None,
        resumable=not finished and directory.has_checkpoints,
    )
    arguments = launch_arguments(directory.path) if is_launched else sys.argv[1:]
    warnings = caveats(result, status, [], RunCommands(shorter(directory.path), status.address, arguments))
    lines = [*progress_lines(result, status, status.seconds or 0), *warnings]
    lines += cleanup_advice(result, status, directory)
    lines += selection_lines(status, result.model_dir)
    if result.model_dir:
        lines.append(f"The global model is in {result.model_dir}")
    elif result.resumable:
        lines.append(f"No new model was written. The checkpoints are in {directory.checkpoints}")
    else:
        lines.append("There is no model: no learner has sent the initial parameters.")
    if result.resumable:
        lines.append(resume_advice(directory.path) if is_launched else f"To resume the run: {own_command()}")
    display.message("\n".join(filter(None, lines)), "green" if finished and not warnings else "yellow")


def _previous_port(directory: RunDirectory, host: str) -> int:
    """Return the port that the syncer last used on this host (or 0). Reusing it allows learners to reconnect."""
    address = directory.read_address()
    if address is None:
        return 0
    host_before, port = parse_listen(address)
    return port if host_before == host else 0


def _watch(
    config: SyncerConfig, directory: RunDirectory, display: Display, tracking: Tracking | None, stopped: threading.Event
) -> None:
    """Update the display and the trackers from the status file."""
    has_printed_instructions, last_written = False, directory.load_status().time  # written by the previous process
    failures = read_failures(directory.path)
    while not stopped.wait(_REFRESH_SECONDS):
        earlier, failures = failures, read_failures(directory.path)
        for failure in failures:
            if failure not in earlier:
                logger.warning("[syncer] %s", failure.headline)
        status = directory.load_status()
        if status.time in (None, last_written):
            continue
        if not has_printed_instructions:
            has_printed_instructions = True
            factories = factory_names(config_to_dict(config))
            # Output that goes to a file or a journal must not contain the token.
            token = read_secret_file(directory.token) if sys.stdout.isatty() and directory.job.exists() else None
            display.message(join_instructions(status.address, directory, status.syncer_shards or 1, token, **factories))
        if not is_briefly_busy(directory.path, status.written_at):
            display.update(status)
        if tracking:
            tracking.log(status)


def parse_listen(listen: str) -> tuple[str, int]:
    """Split the value of `--listen` into host and port, or raise `ConfigError`."""
    return split_address(listen, name="--listen", any_port=True)


@contextlib.contextmanager
def _logging_to(console: Console, path: Path | None) -> Iterator[None]:
    """Log to a file and print only the warnings. Without a usable file, print all records."""
    logging.captureWarnings(True)
    logging.raiseExceptions = False  # a full disk would add a traceback to every record
    root = logging.getLogger()
    root.setLevel(logging.WARNING)
    logging.getLogger("hf_diloco").setLevel(logging.INFO)
    formatter = logging.Formatter("%(asctime)s %(levelname)s %(message)s")
    printed: logging.Handler
    if console.is_terminal:
        from rich.logging import RichHandler

        printed = RichHandler(console=console, show_path=False, markup=False)
    else:
        printed = logging.StreamHandler(sys.stdout)
        printed.setFormatter(formatter)
    root.addHandler(printed)
    stored = None
    if path is not None:
        with contextlib.suppress(OSError):
            stored = logging.FileHandler(path, encoding="utf-8")
            stored.setFormatter(formatter)
            root.addHandler(stored)
            printed.setLevel(logging.WARNING)
    try:
        yield
    finally:
        if stored is not None:
            root.removeHandler(stored)
            with contextlib.suppress(OSError):  # the disk is full
                stored.close()
