"""A separate network namespace for learners, connected to the test process by a veth pair."""

import ctypes
import itertools
import os
import shutil
import subprocess
import threading
from collections.abc import Callable

import pytest
from support.children import wait_until

from hf_diloco.links.learner_end import NetworkLearnerLink

_CLONE_NEWNET = 0x40000000
_NUMBERS = itertools.count()


class Network:
    """A network namespace that reaches this host at ``address``. Skips the test if namespaces are unavailable."""

    def __init__(self) -> None:
        if os.geteuid() or not all(map(shutil.which, ("ip", "unshare", "nsenter"))):
            pytest.skip("a network of its own needs root, ip, unshare and nsenter")
        number = next(_NUMBERS) % 64 + 64 * (os.getpid() % 1000)
        subnet = f"10.{200 + number // 16384}.{number // 64 % 256}"
        first = number % 64 * 4 + 1
        self.address, self.far_address = f"{subnet}.{first}", f"{subnet}.{first + 1}"
        self._holder = subprocess.Popen(["unshare", "--net", "sleep", "infinity"])
        try:
            self._create_veth(f"hfd{number}")
        except BaseException:
            self.close()
            raise

    def _create_veth(self, name: str) -> None:
        pid = str(self._holder.pid)
        own = os.readlink("/proc/self/ns/net")
        wait_until(lambda: os.readlink(f"/proc/{pid}/ns/net") != own or self._holder.poll() is not None, "a network")
        added = subprocess.run(
            ["ip", "link", "add", name, "type", "veth", "peer", "name", "far", "netns", pid],
            capture_output=True, text=True,
        )  # fmt: skip
        if added.returncode:
            pytest.skip(f"no veth pair: {added.stderr.strip()}")
        there = ["nsenter", "--net", "--target", pid]
        for command in (
            ["ip", "address", "add", f"{self.address}/30", "dev", name],
            ["ip", "link", "set", name, "up"],
            [*there, "ip", "address", "add", f"{self.far_address}/30", "dev", "far"],
            [*there, "ip", "link", "set", "far", "up"],
            [*there, "ip", "link", "set", "lo", "up"],
        ):
            subprocess.run(command, check=True)

    @property
    def path(self) -> str:
        return f"/proc/{self._holder.pid}/ns/net"

    def run(self, function: Callable[[], None]) -> None:
        """Call ``function`` in the namespace. The threads and processes that it starts stay there."""
        errors: list[BaseException] = []

        def inside() -> None:
            try:
                with open(self.path, encoding="ascii") as namespace:
                    if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), _CLONE_NEWNET):
                        raise OSError(ctypes.get_errno(), "setns")
                function()
            except BaseException as error:
                errors.append(error)

        thread = threading.Thread(target=inside)
        thread.start()
        thread.join()
        if errors:
            raise errors[0]

    def close(self) -> None:
        """Stop the helper process, which removes the namespace and its veth pair."""
        self._holder.kill()
        self._holder.wait()


class DistantLearnerLink(NetworkLearnerLink):
    """A learner endpoint in another network namespace."""

    network: Network

    def open(self) -> None:
        self.network.run(super().open)
