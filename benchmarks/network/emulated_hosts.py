"""Runs processes on emulated hosts, each of which is a network namespace behind its own link."""

import contextlib
import ctypes
import os
import socket
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import psutil
from emulated_path import Link, emulated_path, far_address

CLI = (sys.executable, "-m", "hf_diloco.cli.main")
_CLONE_NEWUTS = 0x04000000


class Traffic(NamedTuple):
    """The bytes that crossed a host's link, including packet headers."""

    uploaded: int
    downloaded: int


class _Fork(psutil.Process):
    """A forked child that can be polled like a command."""

    def poll(self) -> int | None:
        try:
            return self.wait(0)
        except psutil.TimeoutExpired:
            return None


def _environment(variables: dict[str, object]) -> dict[str, str]:
    environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    environment |= {name: str(value) for name, value in variables.items()}
    return environment | {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}


def _kill_tree(root: psutil.Popen | _Fork, notice_seconds: float = 0.0) -> None:
    processes = [root, *root.children(recursive=True)] if root.poll() is None else []
    if processes and notice_seconds:
        root.terminate()
        psutil.wait_procs([root], notice_seconds)
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()
    root.wait()


class Hosts:
    """Starts and stops one command on each host. The output of host N goes to `N.log` in the working directory.

    A host's name is its address, because some systems announce that name to their peers.
    """

    def __init__(self, namespaces: Sequence[str], directory: Path) -> None:
        self.directory = directory
        self._namespaces = namespaces
        self._running: dict[int, psutil.Popen | _Fork] = {}
        self._waiting: list[tuple[int, psutil.Popen]] = []

    def start(self, host: int, command: Sequence[object], **variables: object) -> None:
        self._running[host] = self._spawn(host, command, variables)

    def start_ahead(self, host: int, command: Sequence[object], **variables: object) -> None:
        """Start a command that waits for a line on its standard input. Until `release`, `kill` spares it."""
        self._waiting.append((host, self._spawn(host, command, variables, stdin=subprocess.PIPE)))

    def release(self, host: int) -> None:
        """Let the first of a host's waiting commands continue."""
        process = next(process for owner, process in self._waiting if owner == host)
        self._waiting.remove((host, process))
        self._running[host] = process
        with process.stdin:
            process.stdin.write(b"\n")

    def fork(self, host: int, function: Callable[[], object], **variables: object) -> None:
        """Call a function on a host, in a copy of this process, which has its libraries imported already."""
        sys.stdout.flush()
        if pid := os.fork():
            self._running[host] = _Fork(pid)
            return
        try:
            self._enter(host, _environment(variables))
            function()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)

    def _spawn(
        self, host: int, command: Sequence[object], variables: dict[str, object], stdin: int | None = None
    ) -> psutil.Popen:
        words = ["ip", "netns", "exec", self._namespaces[host]]
        words += ["unshare", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"', far_address(host), *map(str, command)]
        with (self.directory / f"{host}.log").open("a") as log:
            return psutil.Popen(
                words, cwd=self.directory, env=_environment(variables), stdin=stdin, stdout=log, stderr=log
            )

    def _enter(self, host: int, environment: dict[str, str]) -> None:
        os.chdir(self.directory)
        with open(f"{host}.log", "ab") as log:
            os.dup2(log.fileno(), 1)
            os.dup2(log.fileno(), 2)
        libc = ctypes.CDLL(None, use_errno=True)
        with open(f"/run/netns/{self._namespaces[host]}", "rb") as namespace:
            if libc.setns(namespace.fileno(), 0) or libc.unshare(_CLONE_NEWUTS):
                raise OSError(ctypes.get_errno(), f"Cannot enter the namespaces of host {host}.")
        socket.sethostname(far_address(host))
        os.environ.clear()
        os.environ.update(environment)

    def have_finished(self) -> bool:
        return all(process.poll() == 0 for process in self._running.values())

    def wait_until(self, is_done: Callable[[], bool], what: str, seconds: float) -> None:
        """Wait for a condition. Exit with an error if a command fails or the time is up."""
        deadline = time.monotonic() + seconds
        while not is_done():
            for host, process in (*self._running.items(), *self._waiting):
                if process.poll():
                    raise SystemExit(f"Host {host} failed:\n{(self.directory / f'{host}.log').read_text()[-3000:]}")
            if time.monotonic() > deadline:
                raise SystemExit(f"Waited {seconds:.0f} s for {what}.")
            time.sleep(0.1)

    def kill(self, host: int, notice_seconds: float = 0.0) -> None:
        """Kill all processes of a host. With a notice, its command first gets SIGTERM and that long to exit."""
        _kill_tree(self._running.pop(host), notice_seconds)

    def traffic(self, host: int) -> Traffic:
        counters = psutil.net_io_counters(pernic=True, nowrap=False)[f"near{host}"]
        return Traffic(counters.bytes_recv, counters.bytes_sent)

    def close(self) -> None:
        for host in list(self._running):
            self.kill(host)
        for _, process in self._waiting:
            _kill_tree(process)


@contextlib.contextmanager
def emulated_hosts(links: Sequence[Link | None], directory: Path) -> Iterator[Hosts]:
    """Create a host behind each link. The current namespace routes between them."""
    with contextlib.ExitStack() as stack:
        namespaces = [stack.enter_context(emulated_path(link, directory, host)) for host, link in enumerate(links)]
        yield stack.enter_context(contextlib.closing(Hosts(namespaces, directory)))
