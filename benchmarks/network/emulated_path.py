"""Connects the current network namespace with a new one, by a path with a given rate, delay and loss.

Needs root, gcc and iproute2. Call this only in a namespace of your own, such as that of `unshare --net`.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

NEAR = "10.91.0.1"  # the address of the device "near", in the current namespace
FAR = "10.91.0.2"  # of the device "far"


@dataclass(frozen=True)
class Link:
    """The properties of a path in each direction."""

    mbps: float
    round_trip_ms: float
    loss_percent: float = 0.0
    congestion_control: str | None = None  # default: the system's


@contextlib.contextmanager
def emulated_path(link: Link | None, directory: Path) -> Iterator[str]:
    """Create the path, and yield the name of the far namespace. Without a link, the path is an unlimited veth pair."""
    namespace = f"hfd-far-{os.getpid()}"
    with contextlib.ExitStack() as stack:
        _run("ip", "netns", "add", namespace)
        stack.callback(_run, "ip", "netns", "delete", namespace)
        if link is None:
            _run("ip", "link", "add", "near", "type", "veth", "peer", "name", "far", "netns", namespace)
            stack.callback(_run, "ip", "link", "delete", "near")
        else:
            program = directory / "long_path"
            _run("gcc", "-O2", "-pthread", Path(__file__).with_name("long_path.c"), "-o", program)
            limits = round(link.mbps * 1e6), round(link.round_trip_ms * 500), link.loss_percent / 100
            command = [program, namespace, *map(str, limits)]
            forwarder = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            forwarder.stdout.readline()
        for ip, device, address in ((["ip"], "near", NEAR), (["ip", "-n", namespace], "far", FAR)):
            _run(*ip, "link", "set", "lo", "up")
            _run(*ip, "address", "add", f"{address}/24", "dev", device)
            _run(*ip, "link", "set", device, "mtu", "9000", "txqueuelen", "5000", "up")
            if link and link.congestion_control:
                _run(*ip, "route", "replace", "10.91.0.0/24", "dev", device, "congctl", link.congestion_control)
        yield namespace


def _run(*command: str | Path) -> None:
    subprocess.run(command, check=True)
