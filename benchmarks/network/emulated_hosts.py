"""Runs processes on emulated hosts, each of which is a network namespace behind its own link."""

from __future__ import annotations

import contextlib
import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import psutil
from emulated_path import Link, emulated_path, far_address

CLI = (sys.executable, "-m", "hf_diloco.cli.main")


class Traffic(NamedTuple):
    """The bytes that crossed a host's link, including packet headers."""

    uploaded: int
    downloaded: int


class Hosts:
    """Starts and stops one command on each host. The output of host N goes to `N.log` in the working directory."""

    def __init__(self, namespaces: Sequence[str], directory: Path) -> None:
        self.directory = directory
        self._namespaces = namespaces
        self._running: dict[int, psutil.Popen] = {}

    def start(self, host: int, command: Sequence[object], **variables: object) -> None:
        environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
        environment |= {name: str(value) for name, value in variables.items()}
        environment |= {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
        enter = ["ip", "netns", "exec", self._namespaces[host]]
        # Some systems announce the host name, so that name has to be the host's address.
        enter += ["unshare", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"', far_address(host)]
        with (self.directory / f"{host}.log").open("a") as log:
            self._running[host] = psutil.Popen(
                [*enter, *map(str, command)], cwd=self.directory, env=environment, stdout=log, stderr=log
            )

    def have_finished(self) -> bool:
        return all(process.poll() == 0 for process in self._running.values())

    def wait_until(self, is_done: Callable[[], bool], what: str, seconds: float) -> None:
        """Wait for a condition. Exit with an error if a command fails or the time is up."""
        deadline = time.monotonic() + seconds
        while not is_done():
            for host, process in self._running.items():
                if process.poll():
                    raise SystemExit(f"Host {host} failed:\n{(self.directory / f'{host}.log').read_text()[-3000:]}")
            if time.monotonic() > deadline:
                raise SystemExit(f"Waited {seconds:.0f} s for {what}.")
            time.sleep(0.1)

    def kill(self, host: int, notice_seconds: float = 0.0) -> None:
        """Kill all processes of a host. With a notice, its command first gets SIGTERM and that long to exit."""
        root = self._running.pop(host)
        processes = [root, *root.children(recursive=True)] if root.poll() is None else []
        if processes and notice_seconds:
            root.terminate()
            psutil.wait_procs([root], notice_seconds)
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        root.wait()

    def traffic(self, host: int) -> Traffic:
        counters = psutil.net_io_counters(pernic=True, nowrap=False)[f"near{host}"]
        return Traffic(counters.bytes_recv, counters.bytes_sent)

    def close(self) -> None:
        for host in list(self._running):
            self.kill(host)


@contextlib.contextmanager
def emulated_hosts(links: Sequence[Link | None], directory: Path) -> Iterator[Hosts]:
    """Create a host behind each link. The current namespace routes between them."""
    with contextlib.ExitStack() as stack:
        namespaces = [stack.enter_context(emulated_path(link, directory, host)) for host, link in enumerate(links)]
        yield stack.enter_context(contextlib.closing(Hosts(namespaces, directory)))
