"""Implements the ``hf-diloco doctor`` command."""

import datetime
import itertools
import os
import socket
import time
from collections.abc import Iterator
from typing import Annotated, Any

import psutil
import typer
from rich.filesize import decimal

import hf_diloco
from hf_diloco.config import DiLoCoPlugin, split_address
from hf_diloco.core.settings import DEFAULTS, SyncerConfig
from hf_diloco.errors import DiLoCoError, LearnerRefusedError
from hf_diloco.launcher.commands import as_flags
from hf_diloco.links.port.address_file import ADDRESS_FILE_VARIABLE, published_address
from hf_diloco.links.port.inquiry import ask, check_transport
from hf_diloco.links.port.route import (
    PROXY_VARIABLE,
    Proxy,
    ProxyError,
    ProxyRefusedError,
    join_address,
    open_tcp,
    proxy_for,
)
from hf_diloco.links.port.speed_test import measure
from hf_diloco.links.port.token import read_token
from hf_diloco.protocol.syncer.transfers.link_policy import SMALLEST_FORMAT, LinkSteps, plan_links
from hf_diloco.storage.status_file import Status, as_status
from hf_diloco.syncer.monitoring.formatting import SMALLER_FORMAT_REMEDY
from hf_diloco.systems import is_linux

_TIMEOUT_SECONDS = 10.0
_MEGABYTES = 16
_CLOCK_SECONDS = 30.0
_PROXY_HINT = f"If this network requires a proxy, set {PROXY_VARIABLE}."
_LEAST_SHARED, _LEAST_DISK = 1 << 28, 5 << 30  # bytes

Finding = tuple[str, str, str]  # name of the check, result, remedy (empty if it passed)


def doctor(
    address: Annotated[
        str | None,
        typer.Argument(metavar="[HOST:PORT]", help="Address of the syncer. Omit it to check only this machine."),
    ] = None,
) -> None:
    """Check that this machine can join the run at HOST:PORT, and suggest a fix for each problem.

    Checks the network, auth token, versions, clock and free space, and transfers a test payload over
    loopback. Set HF_DILOCO_TOKEN_FILE to the run's auth token file. Exits with code 1 if a check fails.

    With HOST:PORT, it also measures latency and throughput, for at most 4 s in each direction, and prints the
    corresponding `hf-diloco plan` command.

    On each GPU, it also reads, transfers and applies a fragment, and compares the result with the CPU's.
    """
    network = () if address is None else _network(address)
    remedies = []
    for what, found, remedy in itertools.chain(network, _machine()):
        remedies += [remedy] if remedy else []
        typer.echo(f"{'NOT OK' if remedy else 'ok':6}  {what:9}  {found}{remedy and f'. {remedy}'}")
    if remedies:
        raise typer.Exit(1)


def _network(address: str) -> Iterator[Finding]:
    """Check the connection to the syncer step by step, stopping at the first failure."""
    host, port = split_address(address)
    plugin = DiLoCoPlugin(syncer=address, learner_id=0)
    if (published := published_address()) and published != (host, port):
        host, port = published
        yield "address", f"{ADDRESS_FILE_VARIABLE} says that the syncer is at {join_address(host, port)}", ""
    proxy = proxy_for(host)
    findings = [_through_proxy(proxy, host, port)] if proxy else list(_direct_route(host, port))
    yield from findings
    if any(remedy for _, _, remedy in findings):
        return
    try:
        token = read_token(plugin.read_token())
    except DiLoCoError as error:
        yield "token", "no usable auth token", str(error)
        return
    try:
        status = as_status(ask(host, port, token, _TIMEOUT_SECONDS).status)
    except LearnerRefusedError as error:
        yield "version", "incompatible", str(error)
        return
    except (DiLoCoError, OSError, EOFError, ValueError) as error:
        yield "token", "the handshake with the syncer failed", str(error)
        return
    yield "token", "accepted by the syncer", ""
    theirs = status.version or hf_diloco.__version__
    ours = hf_diloco.__version__
    remedy = "" if theirs == ours else "Install the same version on both."
    yield "version", f"hf-diloco {ours} here, {theirs} on the syncer", remedy
    try:
        check_transport(status.offers_rpc)
    except DiLoCoError as error:
        yield "transport", "this machine requires RPC", str(error)
    if status.time is not None:
        yield _clock(time.time() - status.time)
    try:
        speed = measure(host, port, token, _TIMEOUT_SECONDS)
    except (DiLoCoError, OSError, EOFError) as error:
        remedy = "The link may be too slow or saturated. Stop any learner on this machine, and measure again."
        yield "bandwidth", f"the measurement failed: {error}", f"{remedy} Also check that the syncer still runs."
        return
    milliseconds = f"{1000 * speed.round_trip_seconds:.1f}"
    yield (
        "latency",
        f"{milliseconds} ms round trip; payloads use {speed.num_streams} stream{'s' * (speed.num_streams > 1)}",
        "",
    )
    yield _bandwidth(status, speed.up_bytes_per_second, speed.down_bytes_per_second)
    path = {
        "bandwidth_mbps": _rounded(8e-6 * speed.up_bytes_per_second),
        "download_mbps": _rounded(8e-6 * speed.down_bytes_per_second),
        "round_trip_ms": milliseconds,
    }
    if status.step_seconds:
        path["step_seconds"] = _rounded(status.step_seconds)
    yield from _plan_command(status, path | _plan_settings(status))


def _plan_command(status: Status, options: dict[str, Any]) -> Iterator[Finding]:
    """Give the `hf-diloco plan` command, and name the inputs that the syncer cannot know yet."""
    model = str(status.model_bytes // 4) if status.model_bytes else "MODEL"  # a parameter count
    yield "plan", " ".join(["hf-diloco plan", model, *as_flags(options)]), ""
    inputs = {
        "num_learners": "--num-learners",
        "step_seconds": "--step-seconds",
        "total_steps": "--job-steps, --gradient-accumulation-steps",
    }
    if missing := [flags for name, flags in inputs.items() if name not in options]:
        yield "plan", f"add what the syncer does not know yet: {', '.join(missing)}", ""


def _rounded(value: float) -> str:
    """Format a number with three significant digits."""
    return f"{float(f'{value:.3g}'):g}"


def _direct_route(host: str, port: int) -> Iterator[Finding]:
    try:
        ip = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0][4][0]
    except OSError as error:
        yield "name", f"{host}: {error}", f"Give the syncer's IP address instead. {_PROXY_HINT}"
        return
    yield "name", f"{host} is {ip}", ""
    try:
        socket.create_connection((host, port), timeout=_TIMEOUT_SECONDS).close()
    except ConnectionRefusedError:
        remedy = "Check that the syncer is still running, and that it has --listen 0.0.0.0:PORT, not 127.0.0.1."
        yield "port", f"{ip} refuses connections to port {port}", remedy
    except OSError as error:
        remedy = f"Open it in the firewall of the syncer's machine. {_PROXY_HINT}"
        yield "port", f"port {port} of {ip}: {error}", remedy
    else:
        yield "port", f"{port} is open", ""


def _through_proxy(proxy: Proxy, host: str, port: int) -> Finding:
    try:
        proxy.connect(host, port, lambda: open_tcp(proxy.host, proxy.port, _TIMEOUT_SECONDS)[0]).close()
    except ProxyRefusedError as error:
        return "proxy", "refused", str(error)
    except ProxyError as error:
        return "proxy", str(error), f"Check {PROXY_VARIABLE}, and that the syncer is running."
    return "proxy", f"{proxy} connects to {join_address(host, port)}", ""


def _plan_settings(status: Status) -> dict[str, Any]:
    """Extract the options for `hf-diloco plan` from a run's status."""
    num_learners = max(sum(learner.state != "left" for learner in status.learners), status.learners_needed or 0)
    settings = {
        # A syncer waits for one learner by default, which says nothing about how many will join.
        "num_learners": num_learners if num_learners > 1 else None,
        # An explicit interval would leave the more frequent early merges of the default out of the estimate.
        "sync_every": None if status.sync_every == DEFAULTS["sync_every"] else status.sync_every,
        "num_fragments": status.num_fragments,
        "wire_format": status.wire_format,
        "syncer_shards": status.syncer_shards,
        "total_steps": status.total_steps,
        "eval_every": status.eval_every,
    }
    return {name: value for name, value in settings.items() if value and name not in status.automatic_settings}


def _clock(ahead_seconds: float) -> Finding:
    """Compare this machine's clock with the syncer's. The difference only affects log timestamps."""
    way = "ahead of" if ahead_seconds > 0 else "behind"
    if abs(ahead_seconds) < _CLOCK_SECONDS:
        return "clock", "in sync with the syncer's machine", ""
    remedy = "Log timestamps will not line up. Run `timedatectl set-ntp true` on both machines."
    return "clock", f"{datetime.timedelta(seconds=round(abs(ahead_seconds)))} {way} the syncer's machine", remedy


def _bandwidth(status: Status, up: float, down: float) -> Finding:
    """Say how a learner with the measured bandwidth would take part in the run."""
    found = f"{decimal(int(up))}/s up, {decimal(int(down))}/s down"
    if not (status.model_bytes and status.step_seconds and up and down):
        return "bandwidth", found, ""
    settings = _plan_settings(status)
    settings.pop("num_learners", None)
    config = SyncerConfig(**settings)
    model_per_step = status.model_bytes / 2 / status.step_seconds  # in bf16 and bytes per second
    links = [LinkSteps(model_per_step / up, model_per_step / down)]
    for learner in status.learners:
        if learner.state == "training":
            rates = learner.upload_bytes_per_second, learner.download_bytes_per_second
            links.append(LinkSteps(*(model_per_step / rate if rate else 0.0 for rate in rates)))
    plan = plan_links(config, dict(enumerate(links)), num_parameters=status.model_bytes // 4)
    own = plan.uploads[0]
    found += f"; a learner here would send {own.wire_format} every {own.interval:,.0f} steps"
    if own.needed_speedup is None:
        return "bandwidth", found, ""
    remedy = f"That is too slow to help this run. Use a link that is {own.needed_speedup:.1f} times as fast"
    if not config.is_automatic("wire_format") and config.wire_format != SMALLEST_FORMAT:
        remedy += f", or {SMALLER_FORMAT_REMEDY}"
    return "bandwidth", found, f"{remedy}."


def _transfer() -> Finding:
    try:
        from hf_diloco.links.loopback_check import check_transfer  # imports torch

        transport = check_transfer(_MEGABYTES << 20)
    except Exception as error:  # report any failure on an unusual platform
        return "transfer", "a test payload cannot be sent on this machine", f"{type(error).__name__}: {error}"
    name = "the direct transport" if transport == "direct" else "RPC"
    return "transfer", f"{_MEGABYTES} MiB sent and received over {name} on this machine", ""


def _machine() -> Iterator[Finding]:
    if is_linux():  # the test needs the end of a syncer
        yield _transfer()
    from hf_diloco.cli.commands.device_check import check_devices  # imports torch

    yield from check_devices()
    if is_linux():
        shared = psutil.disk_usage("/dev/shm").free if os.path.isdir("/dev/shm") else 0
        remedy = "" if shared >= _LEAST_SHARED else "DataLoader workers need more. With Docker, pass --shm-size 1g."
        yield "/dev/shm", f"{decimal(shared)} free", remedy
    disk = psutil.disk_usage(".").free
    yield "disk", f"{decimal(disk)} free here", "" if disk >= _LEAST_DISK else "Make room for checkpoints and logs."
