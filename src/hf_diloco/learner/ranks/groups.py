"""Creates the gloo process groups that the ranks of a learner use to exchange fragments."""

import logging
import os
import socket
from collections.abc import Mapping
from datetime import timedelta
from typing import cast

import psutil
import torch.distributed as dist
from torch.distributed.constants import default_pg_timeout

from hf_diloco.errors import DiLoCoError

logger = logging.getLogger(__name__)

_INTERFACE = "GLOO_SOCKET_IFNAME"


def new_gloo_group() -> dist.ProcessGroup:
    """Create a gloo group of all ranks, with the timeout and network interface of the default group.

    Raises:
        DiLoCoError: The ranks could not connect to each other.
    """
    interface = choose_interface(os.environ, _interfaces())
    if interface:
        logger.info("The ranks of this learner connect over %s. Set %s to change this.", interface, _INTERFACE)
        os.environ[_INTERFACE] = interface
    try:
        group = cast(dist.ProcessGroup, dist.new_group(backend="gloo", timeout=group_timeout()))  # all are members
    except (RuntimeError, ValueError) as error:
        raise DiLoCoError(
            f"The ranks of this learner could not connect over gloo: {error}. Set {_INTERFACE} to a network interface "
            f"that all its nodes can reach. This node has: {', '.join(_interfaces())}."
        ) from error
    finally:
        if interface:
            del os.environ[_INTERFACE]
    return group


def group_timeout() -> timedelta:
    """Return the default process group's timeout, raised to at least 30 minutes to allow for slow uploads."""
    world = dist.group.WORLD
    assert world is not None
    timeouts = [default_pg_timeout]
    for device in world._device_types:  # torch has no public getter, and not every backend has options
        options = getattr(world._get_backend(device), "options", None)
        timeouts.append(getattr(options, "_timeout", default_pg_timeout))
    return max(timeouts)


def hang_timeout_of_rank(timeout_seconds: float) -> float:
    """Return the hang timeout that this rank asks its guard for.

    A guard sees only its own node, whose ranks may be waiting for another node that is working. In a learner of several
    nodes, only the first node is therefore watched, and it waits at least as long as a collective would.
    """
    if not timeout_seconds or not dist.is_initialized():
        return timeout_seconds
    if os.environ.get("LOCAL_WORLD_SIZE", "1") == str(dist.get_world_size()):
        return timeout_seconds
    return 0.0 if dist.get_rank() else max(timeout_seconds, group_timeout().total_seconds())


def choose_interface(environment: Mapping[str, str], interfaces: Mapping[str, list[str]]) -> str | None:
    """Select the network interface that gloo should use in a multi-node learner.

    This is needed because gloo binds to the address of the hostname by default, which is often a loopback address.

    Args:
        environment: The environment variables of this rank.
        interfaces: A mapping from interface names to their IPv4 addresses.

    Returns:
        The name of an interface allowed by ``NCCL_SOCKET_IFNAME``, preferably the one used to reach ``MASTER_ADDR``,
        or ``None`` to use gloo's default.
    """
    world_size = environment.get("WORLD_SIZE")
    if _INTERFACE in environment or environment.get("LOCAL_WORLD_SIZE", world_size) == world_size:
        return None
    pattern = environment.get("NCCL_SOCKET_IFNAME", "")
    allowed = [name for name in interfaces if name != "lo" and _matches(name, pattern or "^docker")]
    address = _source_address(environment["MASTER_ADDR"]) if "MASTER_ADDR" in environment else None
    routed = [name for name in allowed if address in interfaces[name]]
    candidates = routed or (allowed if pattern or len(allowed) == 1 else [])
    return candidates[0] if candidates else None


def _matches(name: str, pattern: str) -> bool:
    """Match a name against NCCL's list of prefixes, where ``^`` negates the list and ``=`` requires exact names."""
    names = pattern.removeprefix("^")
    is_listed = name in names[1:].split(",") if names.startswith("=") else name.startswith(tuple(names.split(",")))
    return is_listed != pattern.startswith("^")


def _source_address(host: str) -> str | None:
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect((host, 9))  # looks up the route and sends nothing
            return str(probe.getsockname()[0])
    except OSError:
        return None


def _interfaces() -> dict[str, list[str]]:
    return {
        name: addresses
        for name, entries in psutil.net_if_addrs().items()
        if (addresses := [entry.address for entry in entries if entry.family == socket.AF_INET])
    }
