"""A fork server that starts test processes with torch and Transformers already imported.

Without it, imports would take most of the time in short tests. The server is single-threaded, so it can fork safely. It
also adopts orphaned descendants, so that tests can detect leaked processes. ``children.py`` starts it as ``python
preloaded.py FD``.
"""

import atexit
import builtins
import ctypes
import fcntl
import functools
import gc
import importlib.util
import json
import os
import runpy
import signal
import socket
import subprocess
import sys
import termios
import threading
import time
import weakref
from typing import Any

if __name__ == "__main__":  # the server must find this package whatever PYTHONPATH is
    sys.path[0] = os.path.dirname(os.path.dirname(__file__))

from support import descendants
from support.descendants import MAX_REQUEST_BYTES

LIBRARIES = (
    "cryptography.x509",
    "hf_diloco.integrations.transformers",
    "hf_diloco.integrations.accelerate",
    "hf_diloco.cli.commands.syncer",
    "hf_diloco.syncer.service",
    "hf_diloco.links.learner_end",
    "transformers.models.llama.modeling_llama",
)
# With a GPU, importing the libraries may start the driver, which does not survive a fork.
HAS_GPU = os.path.exists("/dev/nvidiactl")
MAX_COMMAND_BYTES = 2000
MAX_ENVIRONMENT_BYTES = 1 << 14  # beyond the size of the server's own environment


def serve(sock: socket.socket) -> dict[str, Any]:
    """Handle requests until the test process exits.

    This function only returns in a forked child, where the return value is the request that the child should run.
    """
    sock.settimeout(0.05)
    exit_codes: dict[int, int | None] = {}
    while True:
        reap(exit_codes)
        try:
            data, fds, _, _ = socket.recv_fds(sock, MAX_REQUEST_BYTES, 16)
        except TimeoutError:
            continue
        if not data:
            sys.exit()
        request = json.loads(data)
        if isinstance(request, int):
            answer = exit_codes[request]
        else:
            if is_preloaded(request["command"]) and "torch" not in sys.modules:
                load()
            answer = os.fork()
            if not answer:
                sock.close()
                return {**request, "fds": fds}
            exit_codes[answer] = None
            for fd in fds:
                os.close(fd)
        sock.send(json.dumps(answer).encode())


def reap(exit_codes: dict[int, int | None]) -> None:
    """Reap exited children, including adopted orphans."""
    while True:
        try:
            pid, status = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return
        if not pid:
            return
        if pid in exit_codes:
            exit_codes[pid] = os.waitstatus_to_exitcode(status)


def is_preloaded(command: list[str]) -> bool:
    """Return whether a command runs in a fork of the server, which takes Python without interpreter options."""
    if HAS_GPU:
        return False
    return command[0] == sys.executable and (command[1] == "-m" or not command[1].startswith("-"))


def load() -> None:
    for name in LIBRARIES:
        importlib.import_module(name)
    # Transformers builds this table when a process first loads or saves a model, which takes a fifth of a second.
    importlib.import_module("transformers.conversion_mapping").get_checkpoint_conversion_mapping("llama")
    # Accelerate imports DeepSpeed in every learner and syncer. With CUDA, that import depends on the child's devices.
    has_cuda = "cuda_emulator" in sys.modules
    if importlib.util.find_spec("deepspeed") and not has_cuda:
        importlib.import_module("deepspeed")
    if not has_cuda:  # Each launcher would import the CUDA build again, only to find no device.
        importlib.import_module("hf_diloco.launcher.devices")._is_cpu_build = lambda: True
    num_threads = len(os.listdir("/proc/self/task"))
    assert num_threads == 1, f"an import has started {num_threads - 1} threads: this process can no longer be forked"
    _keep_operators_at_exit()
    gc.freeze()  # collections in the children would copy the pages they share
    atexit.register(setattr, builtins, "_", QuickExit())


def _keep_operators_at_exit() -> None:
    """Spare each child the exit handlers with which torch unregisters the operators of the preloaded libraries."""
    for finalizer, info in list(weakref.finalize._registry.items()):
        if getattr(info.func, "__module__", None) == "torch.library":
            finalizer.atexit = False


class QuickExit:
    """Spares a child the teardown of the preloaded libraries, which takes a CPU second.

    Exit handlers run, and the script's modules, those of hf-diloco and the process groups are torn down as usual.
    Python clears ``builtins._`` after it has stopped the other threads and before it clears any module.
    """

    def __init__(self) -> None:
        kept = {"__main__", "hf_diloco", *sys.stdlib_module_names}
        self._modules = {name: module for name, module in sys.modules.items() if name.partition(".")[0] not in kept}
        del self._modules["torch.distributed.distributed_c10d"]

    def __del__(self) -> None:
        if not sys.is_finalizing():  # multiprocessing may discard the exit handlers of a worker
            return
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(self._modules))
        for name in self._modules:
            sys.modules.pop(name, None)
        libc = ctypes.CDLL(None)
        # Triton would report the kept objects as leaks, on C's stream. Python and C++ do not write through it.
        libc.fopen.restype = ctypes.c_void_p
        ctypes.c_void_p.in_dll(libc, "stderr").value = libc.fopen(b"/dev/null", b"w")
        libc.on_exit(libc._exit, None)  # runs before the destructors of C++ libraries, and receives the exit code


def show(command: list[str], environment: dict[str, str]) -> None:
    """Set the environment, and show it and the command line in /proc, which is read to identify a process."""
    os.environ.clear()
    os.environ.update(environment)
    with open("/proc/self/stat", encoding="utf-8") as stat:
        bounds = list(map(int, stat.read().rpartition(")")[2].split()[45:49]))
    for words, (start, end) in ((command, bounds[:2]), (map("=".join, environment.items()), bounds[2:])):
        ctypes.memmove(start, os.fsencode("\0".join(words)).ljust(end - start, b"\0"), end - start - 1)


class Fork:
    """A forked child process that implements the ``poll``, ``wait`` and ``kill`` methods of ``subprocess.Popen``."""

    def __init__(self, pid: int) -> None:
        self.pid, self._exit_code = pid, None
        # a link's event loop polls it while the trainer ends it, and only one may reap it
        self._lock = threading.Lock()

    def poll(self) -> int | None:
        with self._lock:
            if self._exit_code is None and (status := os.waitpid(self.pid, os.WNOHANG))[0]:
                self._exit_code = os.waitstatus_to_exitcode(status[1])
            return self._exit_code

    def wait(self, timeout: float = float("inf")) -> int:
        deadline = time.monotonic() + timeout
        while self.poll() is None:
            if time.monotonic() > deadline:
                raise subprocess.TimeoutExpired("fork server", timeout)
            time.sleep(0.01)
        return self.poll()

    def kill(self) -> None:
        if self.poll() is None:
            os.kill(self.pid, signal.SIGKILL)


def uses_rpc() -> bool:
    return os.environ.get("HF_DILOCO_TRANSPORT") != "direct"


def start_fork_server(role: str) -> None:
    """Start the RPC fork server by forking this still single-threaded process, to avoid importing torch again."""
    from hf_diloco.links.host import helper

    ours, theirs = socket.socketpair()
    parent = os.getpid()
    if pid := os.fork():
        theirs.close()
        helper.ahead["torch_rpc.fork_server"] = Fork(pid), ours
        return
    for number, fd in enumerate((os.open(os.devnull, os.O_RDWR), 0, 2, theirs.fileno())):
        os.dup2(fd, number)
    os.closerange(4, os.sysconf("SC_OPEN_MAX"))
    run(
        [sys.executable, "-m", "hf_diloco.links.torch_rpc.fork_server", "3", str(parent), role],
        helper._environment(),
        "/",
    )


def become(
    command: list[str],
    environment: dict[str, str],
    directory: str,
    session: bool,
    rpc_role: str | None,
    forks: bool,
    fds: list[int],
) -> None:
    """Set up the forked child like a newly started process, and run the command in it."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for number, fd in enumerate(fds):
        os.dup2(fd, number)
        os.close(fd)
    os.chdir(directory)
    if session:
        os.setsid()
        if os.isatty(0):
            fcntl.ioctl(0, termios.TIOCSCTTY, 0)  # Ctrl-C on this terminal now signals the child
    if not is_preloaded(command):
        for number in (signal.SIGPIPE, signal.SIGXFSZ):  # which Python ignores
            signal.signal(number, signal.SIG_DFL)
        os.execvpe(command[0], command, environment)
    if rpc_role:
        start_fork_server(rpc_role)
    if forks:
        run_launcher(command, environment)
    else:
        run(command, environment, directory)


def run_launcher(command: list[str], environment: dict[str, str]) -> None:
    """Run a launcher in this process. Its forked descendants return here to run their own commands."""
    prepare = descendants.replace_popen
    while True:
        try:
            show(command, environment)
            prepare()
            return run(command, environment, os.getcwd())
        except descendants.Execute as request:
            command, environment = request.command, request.environment
            if command[1] == "-u":  # the server's output is unbuffered already
                del command[1]
            prepare = functools.partial(prepare_descendant, command)


def prepare_descendant(command: list[str]) -> None:
    """Arrange that the processes which a launcher's descendant starts are forked too."""
    match command[1:]:
        case ["-m", "hf_diloco.processes.guard", *_]:
            descendants.replace_posix_spawn()
        case ["-m", "hf_diloco.tools.chaos.network", *_]:
            descendants.replace_exec("execv")
        case ["-m", "hf_diloco.processes.accelerate_launch", *options] if "--multi_gpu" in options:
            descendants.replace_popen()
        case ["-m", "hf_diloco.processes.accelerate_launch", *_]:
            descendants.replace_exec("execvpe")
        case ["-m", "hf_diloco.cli.main", "syncer", *_] if uses_rpc():
            start_fork_server("gateway")
        case ["-m", "hf_diloco.cli.main", "shard", *_] if uses_rpc():  # its first link is the one to the coordinator
            start_fork_server("courier")
        case ["-m", "hf_diloco.integrations.runner" | "hf_diloco.integrations.standby", *_] if uses_rpc():
            start_fork_server("courier")
        case _ if os.environ.get("RANK") == "0" and uses_rpc():
            start_fork_server("courier")


def run(command: list[str], environment: dict[str, str], directory: str) -> None:
    """Run a Python command line in this process."""
    show(command, environment)
    if command[1] == "-m":
        sys.argv, sys.path[0] = command[2:], directory
        runpy.run_module(command[2], run_name="__main__", alter_sys=True)
    else:
        sys.argv, sys.path[0] = command[1:], os.path.dirname(command[1])
        runpy.run_path(command[1], run_name="__main__")


def main() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C goes to the test process, which stops its children
    descendants.adopt_orphans()
    # With fewer cores than threads, Gloo's I/O thread preempts the holder of its lock and then spins. Under this
    # policy, which children inherit, a thread that wakes up preempts no other.
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    with socket.socket(fileno=int(sys.argv[1])) as sock:
        request = serve(sock)
    become(**request)


if __name__ == "__main__":
    main()
