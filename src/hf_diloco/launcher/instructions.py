"""Builds user-facing instructions for adding learners to a run."""

import contextlib
import shlex
import socket
import sys
from collections.abc import Sequence
from pathlib import Path

import psutil

from hf_diloco.config import split_address
from hf_diloco.core.masking import masked_command
from hf_diloco.launcher.commands import shard_arguments
from hf_diloco.launcher.epochs import epochs_option, stored_epochs
from hf_diloco.launcher.learner import as_variables
from hf_diloco.links.port.address_file import advertised_address
from hf_diloco.links.port.route import join_address
from hf_diloco.links.port.tls import is_loopback
from hf_diloco.storage.run_directory import RunDirectory

TOKEN_COPY = "hf-diloco-token"


def join_command(address: str, token_file: str, arguments: Sequence[str] = ("train.py",)) -> str:
    """Return a shell-quoted `hf-diloco join` command, without the secrets in its arguments."""
    return masked_command(["hf-diloco", "join", address, "--token-file", token_file, *arguments])


def job_command(address: str, token: str, arguments: Sequence[str] = ()) -> str:
    """Return the line that adds a machine to a run that holds its job. A variable does not show in the process list."""
    command = shlex.join(["hf-diloco", "join", address, "--fetch-job", *arguments])
    return f"HF_DILOCO_TOKEN={shlex.quote(token)} {command}"


def own_command() -> str:
    """Return the shell-quoted `hf-diloco` command that started this process, without its secrets."""
    return masked_command(["hf-diloco", *sys.argv[1:]])


def join_instructions(
    address: str, directory: RunDirectory, num_syncer_shards: int = 1, token: str | None = None, **factories: str
) -> str:
    """Return instructions for connecting learners and additional syncer shards to the syncer at `address`.

    The line that fetches a job contains the `token`. Without one, the instructions say how to print that line.
    """
    host, port = split_address(address)
    if is_loopback(host) and not directory.advertised.exists():
        return (
            f"The syncer at {address} accepts local connections only. Use --listen 0.0.0.0:29600 for other machines.\n"
            f"{_job_line(address, directory, token) or _learner_commands(address, str(directory.token), directory)}"
        ) + _shard_instructions(address, directory, num_syncer_shards, host, str(directory.token), factories)
    others: list[str] = []
    if directory.advertised.exists():
        address = advertised_address(directory.advertised.read_text(encoding="utf-8"), port)
    elif host in ("0.0.0.0", "::"):
        host, *others = (_own_addresses() if host == "0.0.0.0" else []) or [socket.gethostname()]
        address = join_address(host, port)
    lines = [
        "On each learner's machine, copy the auth token:",
        f"  {shlex.join(['scp', f'{socket.gethostname()}:{directory.token}', TOKEN_COPY])}",
        _learner_commands(address, TOKEN_COPY, directory),
    ]
    if job_line := _job_line(address, directory, token):
        lines = [job_line]
    if others:
        lines.append(f"If {address} is unreachable, try this machine's other addresses: {', '.join(others)}.")
    wildcard = "::" if address.startswith("[") else "0.0.0.0"
    return "\n".join(lines) + _shard_instructions(
        address, directory, num_syncer_shards, wildcard, TOKEN_COPY, factories
    )


def _job_line(address: str, directory: RunDirectory, token: str | None) -> str:
    if not directory.job.exists():
        return ""
    if token is None:
        command = shlex.join(["hf-diloco", "status", str(directory.path), "--join"])
        return f"The line that adds a machine contains the auth token, so it is not logged. To print it:\n  {command}"
    command = job_command(address, token, epochs_option(directory))
    return f"To add a machine, paste this line there. It contains the auth token:\n  {command}"


def _learner_commands(address: str, token_file: str, directory: RunDirectory) -> str:
    variables = as_variables(syncer=address, token_file=token_file, epochs=stored_epochs(directory))
    assignments = " ".join(f"{name}={shlex.quote(value)}" for name, value in variables.items())
    return (
        "If your script has DiLoCoCallback or DiLoCoPlugin, start each learner with:\n"
        f"  {assignments} accelerate launch train.py\n"
        "For an unedited script, or to restart a learner when it fails, use:\n"
        f"  {join_command(address, token_file, [*epochs_option(directory), 'train.py'])}"
    )


def _shard_instructions(
    address: str, directory: RunDirectory, num_shards: int, host: str, token_file: str, factories: dict[str, str]
) -> str:
    shards = [shard_arguments(address, index, directory.path, host, **factories) for index in range(1, num_shards)]
    commands = [shlex.join(["hf-diloco", *arguments, "--token-file", token_file]) for arguments in shards]
    return "\n  ".join(["\nThis process is syncer shard 0. Start the others:", *commands]) if commands else ""


def dial_address(address: str, own_host: str | None = None) -> str:
    """Return the address that clients should connect to, replacing a wildcard host with `own_host` or loopback."""
    host, port = split_address(address)
    loopback = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host)
    return join_address(own_host or loopback, port) if loopback else address


def _own_addresses() -> list[str]:
    """Return this machine's non-loopback IPv4 addresses, starting with those of the default network interface."""
    default: set[str] = set()
    with contextlib.suppress(OSError):
        routes = map(str.split, Path("/proc/net/route").read_text(encoding="utf-8").splitlines())
        default = {route[0] for route in routes if route[1:2] == ["00000000"]}
    interfaces = sorted(psutil.net_if_addrs().items(), key=lambda item: item[0] not in default)
    found = [one for _, addresses in interfaces for one in addresses]
    return [one.address for one in found if one.family == socket.AF_INET and not is_loopback(one.address)]
