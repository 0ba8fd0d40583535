"""Connects the current network namespace with a new one, by a path with a given rate, delay and loss.

Needs root, gcc and iproute2. Call this only in a namespace of your own, such as that of `unshare --net`.
"""

import contextlib
import os
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Link:
    """The properties of a path in each direction."""

    mbps: float
    round_trip_ms: float
    loss_percent: float = 0.0
    upload_mbps: float | None = None  # from the far namespace, if it differs from `mbps`


def far_address(index: int) -> str:
    """Return the address of the namespace at the end of a path."""
    return f"10.91.{index}.2"


@contextlib.contextmanager
def emulated_path(link: Link | None, directory: Path, index: int = 0) -> Iterator[str]:
    """Create a path from the device "near<index>" to the device "far" of a new namespace, and yield that one's name.

    Without a link, the path is an unlimited veth pair. Far namespaces reach each other through the current one.
    """
    namespace, near = f"hfd-far-{os.getpid()}-{index}", f"near{index}"
    with contextlib.ExitStack() as stack:
        _run("ip", "netns", "add", namespace)
        stack.callback(_run, "ip", "netns", "delete", namespace)
        if link is None:
            _run("ip", "link", "add", near, "type", "veth", "peer", "name", "far", "netns", namespace)
            stack.callback(_run, "ip", "link", "delete", near)
        else:
            program = directory / f"long_path{index}"
            _run("gcc", "-O2", "-pthread", Path(__file__).with_name("long_path.c"), "-o", program)
            rates = round((link.upload_mbps or link.mbps) * 1e6), round(link.mbps * 1e6)
            limits = *rates, round(link.round_trip_ms * 500), link.loss_percent / 100
            command = [program, near, namespace, *map(str, limits)]
            forwarder = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            forwarder.stdout.readline()
        ends = (["ip"], near, f"10.91.{index}.1"), (["ip", "-n", namespace], "far", far_address(index))
        # Jumbo frames save CPU time, but a few of them would fill the queue of a very slow link.
        mtu = "1500" if link and (link.upload_mbps or link.mbps) < 5 else "9000"
        for ip, device, address in ends:
            _run(*ip, "link", "set", "lo", "up")
            _run(*ip, "address", "add", f"{address}/24", "dev", device)
            _run(*ip, "link", "set", device, "mtu", mtu, "txqueuelen", "5000", "up")
        _run("ip", "-n", namespace, "route", "add", "10.91.0.0/16", "via", f"10.91.{index}.1")
        Path(f"/proc/sys/net/ipv4/conf/{near}/forwarding").write_text("1")
        yield namespace


def _run(*command: str | Path) -> None:
    subprocess.run(command, check=True)
