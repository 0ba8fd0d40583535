"""``hf-diloco syncer``."""

from __future__ import annotations

import contextlib
import logging
import shlex
import signal
import socket
import sys
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any

import psutil
import typer
from rich.console import Console

from hf_diloco.cli.options import Advertise, MetricsPort, ReportTo, with_settings
from hf_diloco.core.settings import SyncerConfig, config_from_dict
from hf_diloco.errors import ConfigError
from hf_diloco.links.port.handshake import join_address
from hf_diloco.monitoring.display import Display
from hf_diloco.monitoring.metrics import Tracking, serve
from hf_diloco.syncer.disk.run_directory import RunDirectory

_REFRESH_SECONDS = 0.5
_MOST_JOIN_LINES = 8


@with_settings
def syncer(
    listen: Annotated[
        str, typer.Option(metavar="HOST:PORT", help="Where learners reach this syncer. Port 0: any free one.")
    ],
    run_dir: Annotated[
        Path, typer.Option(metavar="DIR", help="Where this run's tape, checkpoints, token and model go.")
    ],
    settings: dict[str, Any],
    go_back_to: Annotated[
        int | None,
        typer.Option(
            metavar="STEP",
            help="Go on from the checkpoint of this outer step, one of those in DIR/checkpoints; what the run has done "
            "since is given up.",
        ),
    ] = None,
    advertise: Advertise = None,
    report_to: ReportTo = None,
    metrics_port: MetricsPort = None,
    no_tls: Annotated[
        bool, typer.Option("--no-tls", help="Do not encrypt links: for a network that is encrypted already.")
    ] = False,
) -> None:
    """Run the syncer alone; it prints the line to run on each learner's machine.

    It leaves the global model in DIR/model when the run ends, and then ends too. Ctrl-C or SIGTERM ends it before: it
    writes the values it has, and the exit code is 1. Started again with the same DIR, after that or after a crash, it
    goes on with the run: learners find it by themselves.
    """
    host, port = parse_listen(listen)
    directory = RunDirectory(run_dir)
    with directory:
        if directory.has_run:
            settings = directory.settings_of_run(settings)
            port = port or _port_of_run(directory, host)
        if advertise:
            directory.advertised.write_text(advertise, encoding="utf-8")
        config = config_from_dict(settings)
        console = Console(highlight=False)
        token = directory.read_or_make_token(tls=not no_tls)
        with Display(console, directory.path) as display:
            _set_up_logging(console, directory)
            if no_tls and not is_loopback(host):
                display.message(
                    "Links are not encrypted (--no-tls): whoever can read this network can read the model.",
                    style="yellow",
                )
            if metrics_port:
                serve(host, metrics_port, directory.read_status)
            tracking = Tracking(report_to, directory.path) if report_to else None
            certificate = None if no_tls else directory.certificate
            finished = _serve(config, host, port, token, certificate, directory, display, tracking, go_back_to)
    if not finished:
        raise typer.Exit(1)


def _serve(
    config: SyncerConfig,
    host: str,
    port: int,
    token: str,
    certificate: Path | None,
    directory: RunDirectory,
    display: Display,
    tracking: Tracking | None = None,
    go_back_to: int | None = None,
) -> bool:
    """Run the syncer and write the model. Returns whether the run came to its end."""
    from hf_diloco.links.syncer_end import RpcSyncerLinks  # these load torch, which takes seconds
    from hf_diloco.syncer.service import Syncer

    timeout = config.link_timeout_seconds
    links = RpcSyncerLinks(
        host, port, token, certificate=certificate, status=directory.status, link_timeout_seconds=timeout
    )
    service = Syncer(config, links, directory, go_back_to=go_back_to)
    if service.has_ended:
        display.message(f"The run in {directory.path} has ended; its global model is in {directory.model}")
        return True
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: service.stop())
    over = threading.Event()
    watcher = threading.Thread(target=_watch, args=(config, directory, display, tracking, over), daemon=True)
    watcher.start()

    try:
        service.run()
    finally:
        over.set()
        watcher.join()
    status = service.status()
    if tracking:
        tracking.end(status)
    finished = bool(status["state"] == "finished")
    display.end(status)
    if service.has_model:
        display.message(f"The global model is in {directory.model}")
    else:
        display.message("There is no model: no learner has supplied the initial values.", style="yellow")
    if not finished:
        total = status["total_steps"] or "?"
        where = f"at outer step {status['outer_step']} of {total}"
        display.message(f"Stopped before the end of the run, {where}. The same command goes on with it.", "yellow")
    return finished


def _port_of_run(directory: RunDirectory, host: str) -> int:
    """Where the learners of the run look for their syncer, if it was told to listen at any free port."""
    address = directory.read_address()
    if address is None:
        return 0
    host_before, port = parse_listen(address)
    return port if host_before == host else 0


def _watch(
    config: SyncerConfig, directory: RunDirectory, display: Display, tracking: Tracking | None, over: threading.Event
) -> None:
    """Keep the display and the trackers going, from what the syncer writes down."""
    told, last_written = False, directory.read_status().get("time")  # by the last process
    while not over.wait(_REFRESH_SECONDS):
        status = directory.read_status()
        if status.get("time") in (None, last_written):
            continue
        if not told:
            told = True
            numbers = range(config.expected_learners)
            display.message(join_lines(status["address"], directory, numbers, status["num_shards"]))
        display.update(status)
        if tracking:
            tracking.log(status)


def join_lines(address: str, directory: RunDirectory, learner_ids: Sequence[int], num_shards: int) -> str:
    """What to run on the machines of these learners."""
    host, port = parse_listen(address)
    token_file = shlex.quote(str(directory.token))
    lines = []
    if is_loopback(host):
        lines.append(f"Only this machine reaches the syncer, at {address}; --listen 0.0.0.0:29600 is for all.")
        lines.append("Run your script on this machine, each learner with its own number:")
    else:
        address = _advertised(directory, port) or join_address(_own_address(host), port)
        lines.append("Copy the token to each learner's machine:")
        lines.append(f"  scp {shlex.quote(f'{socket.gethostname()}:{directory.token}')} hf-diloco-token")
        lines.append("and run your script there, each learner with its own number:")
        token_file = "hf-diloco-token"
    lines += [join_line(address, one, token_file, num_shards) for one in learner_ids[:_MOST_JOIN_LINES]]
    if len(learner_ids) > _MOST_JOIN_LINES:
        lines.append(f"  ... and so on to HF_DILOCO_LEARNER_ID={learner_ids[-1]}")
    is_a_guess = host == "0.0.0.0" and not directory.advertised.exists()
    if is_a_guess and (others := [one for one in _own_addresses() if one not in address]):
        lines.append(
            f"If they cannot reach {address}: this machine is {', '.join(others)}, too; --advertise chooses one."
        )
    return "\n".join(lines)


def join_line(address: str, learner_id: int, token_file: str, num_shards: int) -> str:
    """What this learner is started by."""
    return (
        f"  HF_DILOCO_SYNCER={address} HF_DILOCO_LEARNER_ID={learner_id} HF_DILOCO_TOKEN_FILE={token_file} "
        f"HF_DILOCO_NUM_SHARDS={num_shards} accelerate launch --num_processes 1 train.py"
    )


def _advertised(directory: RunDirectory, port: int) -> str | None:
    """What --advertise said, with a port."""
    if not directory.advertised.exists():
        return None
    address = directory.advertised.read_text(encoding="utf-8")
    return address if address.rpartition(":")[2].isdigit() else f"{address}:{port}"


def _own_addresses() -> list[str]:
    """Those by which others may reach this machine."""
    found = [one for interface in psutil.net_if_addrs().values() for one in interface]
    return [one.address for one in found if one.family == socket.AF_INET and not is_loopback(one.address)]


def _own_address(host: str) -> str:
    """``host``; if that is all of this machine's addresses, the one that it has on its way to others."""
    if host == "0.0.0.0":
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe, contextlib.suppress(OSError):
            probe.connect(("192.0.2.1", 9))  # sends nothing
            return str(probe.getsockname()[0])
    return socket.gethostname() if host in ("0.0.0.0", "::") else host


def parse_listen(listen: str) -> tuple[str, int]:
    """Host and port of ``host:port``.

    Raises:
        ConfigError: it is not that.
    """
    host, _, port = listen.rpartition(":")
    if not host or not port.isdigit() or int(port) > 65535:
        raise ConfigError(f"--listen {listen!r} is not an address; give host:port, e.g. 0.0.0.0:29600.")
    return host.strip("[]"), int(port)


def is_loopback(host: str) -> bool:
    """Whether only this machine can reach ``host``."""
    return host in ("localhost", "::1") or host.startswith("127.")


def _set_up_logging(console: Console, directory: RunDirectory) -> None:
    """A line a merge, to standard output; on a terminal, which shows a table, to a file, and only warnings there."""
    logging.captureWarnings(True)
    root = logging.getLogger()
    handlers: list[logging.Handler] = []
    if console.is_terminal:
        from rich.logging import RichHandler

        handlers.append(RichHandler(logging.WARNING, console=console, show_path=False, markup=False))
        handlers.append(logging.FileHandler(directory.logs / "syncer.log"))
    else:
        handlers.append(logging.StreamHandler(sys.stdout))
    if not console.is_terminal or len(handlers) > 1:
        handlers[-1].setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))
    for handler in handlers:
        root.addHandler(handler)
    root.setLevel(logging.WARNING)
    logging.getLogger("hf_diloco").setLevel(logging.INFO)
