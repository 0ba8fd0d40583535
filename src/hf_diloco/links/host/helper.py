"""Starts and sets up helper processes, which ignore termination signals and exit with their parent.

A helper is started as ``python -m hf_diloco.links.<module> FD PPID``, where FD is a socket connected to the parent.
"""

import atexit
import contextlib
import ctypes
import logging
import os
import signal
import site
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import hf_diloco
from hf_diloco.links.host.channel import Channel
from hf_diloco.links.host.loop import Loop
from hf_diloco.systems import after_fork, resource

logger = logging.getLogger(__name__)

PARENT_POLL_SECONDS = 0.2
_END_SECONDS = 3.0
_THREAD_STACK_BYTES = 8 << 20  # with less, deeply nested JSON can overflow the stack
_PR_SET_PDEATHSIG = 1
_PR_SET_NAME = 15
_SETTINGS = ("HF_DILOCO_PROXY", "NO_PROXY", "no_proxy", "HF_DILOCO_LOG_LEVEL")  # the variables that a helper reads


def begin(name: str) -> tuple[socket.socket, int]:
    """Initialize the current process as a helper. Return the socket connected to the parent and the parent pid."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
        signal.signal(number, signal.SIG_IGN)  # the parent ends this process after draining
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # stray bytes can abort an RPC process
    raise_file_limit()
    threading.stack_size(_THREAD_STACK_BYTES)  # the default is `ulimit -s`, which counts against the memory limit
    level = os.environ.get("HF_DILOCO_LOG_LEVEL", "WARNING").upper()
    label = "listener" if name == "door" else "rpc"
    logging.basicConfig(
        level=logging.getLevelNamesMapping().get(level, logging.WARNING),
        stream=sys.stderr,
        format=f"%(asctime)s %(levelname)s [{label}] %(message)s",
    )
    set_name(name)
    return socket.socket(fileno=int(sys.argv[1])), int(sys.argv[2])


def raise_file_limit() -> None:
    """Raise the open-file limit to its maximum, since the default of 1,024 supports only about 50 learners."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(OSError, ValueError):  # a sandbox may forbid it
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def set_name(name: str) -> None:
    """Set the process name shown by `ps` and `top`."""
    ctypes.CDLL(None).prctl(_PR_SET_NAME, f"hfd-{name}".encode()[:15], 0, 0, 0)


def end_with(parent: int) -> None:
    """Make the kernel kill this process when its parent *thread* exits. Changing the user id clears this setting."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent:
        os._exit(1)


def watch_parent(parent: int) -> None:
    """Start a thread that exits this process when the parent process exits.

    The thread polls the parent pid instead of waiting for EOF, because forked processes may keep the socket open.
    """

    def watch() -> None:
        while os.getppid() == parent:
            time.sleep(PARENT_POLL_SECONDS)
        os._exit(0)

    threading.Thread(target=watch, name="parent-watch", daemon=True).start()


ahead: dict[str, tuple[subprocess.Popen[bytes], socket.socket]] = {}  # processes that wait for their first use
_settings_ahead: dict[str, list[str | None]] = {}  # the values of _SETTINGS when each of them was started
after_fork(ahead.clear)  # they belong to the parent
has_opened_link = threading.Event()  # once set, a standby learner must not restart itself


def start(module: str, arguments: Sequence[str]) -> tuple[subprocess.Popen[bytes], socket.socket]:
    """Start a helper process, and return it together with a socket connected to it."""
    ours, theirs = socket.socketpair()
    with theirs:
        command = [sys.executable, "-m", f"hf_diloco.links.{module}", str(theirs.fileno()), str(os.getpid())]
        process = subprocess.Popen(
            [*command, *arguments],
            pass_fds=[theirs.fileno()],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            env=_environment(),
        )
    return process, ours


def start_ahead(module: str, arguments: Sequence[str]) -> None:
    """Start a helper process for a later `Helper`, unless one is waiting already."""
    if module not in ahead:
        with contextlib.suppress(OSError):  # `Helper` tries again and reports the error
            ahead[module] = start(module, arguments)
            _settings_ahead[module] = _settings()


def _settings() -> list[str | None]:
    return [os.environ.get(name) for name in _SETTINGS]


@atexit.register  # a helper that is still importing torch does not notice that its parent has exited
def end_unused() -> None:
    """Kill any pre-started helper processes that were never used."""
    while ahead:
        _, (process, sock) = ahead.popitem()
        sock.close()
        process.kill()
        process.wait()


class Helper:
    """A helper subprocess and the channel used to communicate with it."""

    def __init__(
        self,
        loop: Loop,
        module: str,
        arguments: Sequence[str],
        on_message: Callable[[dict[str, Any]], None],
        on_closed: Callable[[str], None],
    ) -> None:
        if _settings_ahead.pop(module, _settings()) != _settings():  # the script has changed them
            end_unused()
        self._process, ours = ahead.pop(module) if module in ahead else start(module, arguments)
        self.channel = Channel(ours, loop, lambda message, _payload, _release: on_message(message), on_closed)

    def close_if_exited(self) -> None:
        """Close the channel if the process has exited. Must be called from the event loop thread."""
        if self._process.poll() is not None:  # there may be no EOF, since a fork can keep the socket open
            self.channel.finish()

    def kill(self) -> None:
        """Kill the helper process, which also terminates its child processes."""
        self._process.kill()

    def end(self) -> int:
        """Wait for the process to exit, killing it after a timeout, and return its exit code."""
        try:
            return self._process.wait(_END_SECONDS)
        except subprocess.TimeoutExpired:
            self._process.kill()
            return self._process.wait()


def _environment() -> dict[str, str]:
    root = os.path.realpath(Path(hf_diloco.__file__).parent.parent)
    path = [os.path.abspath(entry) for entry in os.environ.get("PYTHONPATH", "").split(os.pathsep) if entry]
    # On PYTHONPATH, site-packages would precede the standard library, and backports such as dataclasses would hide it.
    if root not in map(os.path.realpath, [*site.getsitepackages(), site.getusersitepackages()]):
        path.insert(0, root)
    credentials = ("HF_DILOCO_TOKEN", "HF_DILOCO_SYNCER_SECRET")
    environment = {name: value for name, value in os.environ.items() if name not in credentials}
    return environment | {
        "PYTHONPATH": os.pathsep.join(path),
        "PYTHONWARNINGS": "ignore",  # an inherited "error" setting is meant for the user's program
        "PYTHONSAFEPATH": "1",  # ignore a torch.py or json.py in the working directory
        "OMP_NUM_THREADS": "1",
        "OPENBLAS_NUM_THREADS": "1",  # NumPy would start threads, which makes forking unsafe
        "MKL_NUM_THREADS": "1",
        "MALLOC_MMAP_THRESHOLD_": str(1 << 20),  # otherwise glibc retains about 100 MB of freed pieces per connection
        "THP_MEM_ALLOC_ENABLE": "1",  # huge pages make up for mapping each piece separately
        "CUDA_VISIBLE_DEVICES": "",
        "TORCH_CPP_LOG_LEVEL": "ERROR",
    }
