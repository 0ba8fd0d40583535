"""``hf-diloco doctor``."""

from __future__ import annotations

import datetime
import socket
import time
from collections.abc import Iterator
from typing import Annotated, Any

import psutil
import typer
from rich.filesize import decimal

import hf_diloco
from hf_diloco.config import DiLoCoPlugin
from hf_diloco.errors import DiLoCoError
from hf_diloco.links.port.inquiry import ask
from hf_diloco.links.port.token import read_token
from hf_diloco.monitoring.formatting import network_of_learner

_TIMEOUT_SECONDS = 10.0
_MEGABYTES = 16
_CLOCK_SECONDS = 30.0
_LEAST_SHARED, _LEAST_DISK = 1 << 28, 5 << 30  # bytes

Finding = tuple[str, str, str]  # what was looked at, what was found, what to do (empty: all is well)


def doctor(
    address: Annotated[str, typer.Argument(metavar="HOST:PORT", help="Address of the syncer.")],
) -> None:
    """Can this machine be a learner of the run at HOST:PORT? Each line passes or says what to do.

    HF_DILOCO_TOKEN_FILE names the run's token. Exit code 1: something does not pass.
    """
    plugin = DiLoCoPlugin(syncer=address, learner_id=0)
    remedies = []
    for what, found, remedy in (*_network(plugin), *_machine()):
        remedies += [remedy] if remedy else []
        typer.echo(f"{'NOT OK' if remedy else 'ok':6}  {what:9}  {found}{remedy and f'. {remedy}'}")
    if remedies:
        raise typer.Exit(1)


def _network(plugin: DiLoCoPlugin) -> Iterator[Finding]:
    """The way to the syncer, up to the first thing that stops it."""
    host, port = plugin.address
    try:
        ip = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0][4][0]
    except OSError as error:
        yield "name", f"{host}: {error}", "Give the syncer's IP address instead."
        return
    yield "name", f"{host} is {ip}", ""
    began = time.monotonic()
    try:
        socket.create_connection((host, port), timeout=_TIMEOUT_SECONDS).close()
    except ConnectionRefusedError:
        remedy = "Is the syncer running, with --listen 0.0.0.0:PORT (not 127.0.0.1)?"
        yield "port", f"{ip} refuses connections to port {port}", remedy
        return
    except OSError as error:
        yield "port", f"port {port} of {ip}: {error}", "Open it in the firewall of the syncer's machine."
        return
    yield "port", f"{port} is open; {1000 * (time.monotonic() - began):.1f} ms there and back", ""
    try:
        token = read_token(plugin.read_token())
    except (DiLoCoError, ValueError):
        remedy = "Copy RUN_DIR/token from the syncer's machine, and name the file by HF_DILOCO_TOKEN_FILE."
        yield "token", "there is none here that can be read", remedy
        return
    try:
        status, up, down = ask(host, port, token, _TIMEOUT_SECONDS, megabytes=_MEGABYTES)
    except (DiLoCoError, OSError, EOFError, ValueError) as error:
        yield "token", "the syncer does not let this machine in", str(error)
        return
    yield "token", "it is that of the run", ""
    theirs, ours = status.get("version", hf_diloco.__version__), hf_diloco.__version__
    remedy = "" if theirs == ours else f"pip install hf-diloco=={theirs}"
    yield "version", f"hf-diloco {ours} here, {theirs} there", remedy
    if "time" in status:
        yield _clock(time.time() - status["time"])
    yield _bandwidth(status, (_MEGABYTES << 20) / up, (_MEGABYTES << 20) / down)


def _clock(ahead_seconds: float) -> Finding:
    """Against the syncer's, which writes its own down once a second. No merge depends on it."""
    way = "ahead of" if ahead_seconds > 0 else "behind"
    if abs(ahead_seconds) < _CLOCK_SECONDS:
        return "clock", "it is that of the syncer's machine", ""
    remedy = "Logs and trackers will not fit together: timedatectl set-ntp true, at the one that is wrong."
    return "clock", f"{datetime.timedelta(seconds=round(abs(ahead_seconds)))} {way} the syncer's machine", remedy


def _bandwidth(status: dict[str, Any], up: float, down: float) -> Finding:
    """Enough is what the learners that train take."""
    *needs, early = network_of_learner(status)
    found = f"{decimal(int(up))}/s up, {decimal(int(down))}/s down"
    if any(needs):
        found += f"; a learner of this run takes {decimal(int(needs[0]))}/s and {decimal(int(needs[1]))}/s{early}"
    is_enough = up > needs[0] and down > needs[1]
    return "bandwidth", found, "" if is_enough else "Merges will lie further apart: --wire-format int4 takes a quarter."


def _machine() -> Iterator[Finding]:
    shared = psutil.disk_usage("/dev/shm").free
    remedy = "" if shared >= _LEAST_SHARED else "Workers of a DataLoader need more: docker run --shm-size 1g."
    yield "/dev/shm", f"{decimal(shared)} free", remedy
    disk = psutil.disk_usage(".").free
    yield "disk", f"{decimal(disk)} free here", "" if disk >= _LEAST_DISK else "Make room for checkpoints and logs."
