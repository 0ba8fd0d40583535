"""A fork server that imports torch once, so that it can start an RPC client or server within milliseconds.

It runs as ``python -m hf_diloco.links.torch_rpc.fork_server FD PPID ROLE``. Since it is a separate, single-threaded
process, forking is safe even if the trainer uses CUDA or threads.
"""

import gc
import importlib
import os
import signal
import socket
import sys
import time
from collections.abc import Callable
from typing import Any

from hf_diloco.errors import UnsupportedError
from hf_diloco.links.host import helper
from hf_diloco.links.host.channel import FrameReader, encode_frame
from hf_diloco.links.torch_rpc import CLIENT_ROLE, SERVER_ROLE, TESTED_TORCH

_END_SECONDS = 0.5  # for children to exit before they are killed

Role = Callable[[socket.socket, dict[str, Any]], None]


class _ForkServer:
    role: Role
    sandboxed: bool

    def __init__(self, sock: socket.socket, parent: int, name: str) -> None:
        sock.settimeout(helper.PARENT_POLL_SECONDS)
        self._sock = sock
        self._parent = parent
        self._name = name
        self._reader = FrameReader(sock)
        self._pids: dict[int, int] = {}  # live children, keyed by parent-assigned number

    def send(self, **message: Any) -> None:
        try:
            self._sock.sendall(encode_frame(message))
        except OSError:
            os._exit(0)

    def run(self) -> None:
        while os.getppid() == self._parent:
            self._reap()
            try:
                frames = self._reader.read()
            except TimeoutError:
                continue
            except OSError:
                break
            if frames is None:
                break
            for frame in frames:
                self._handle(frame.message, frame.fds)
        self._end()

    def _handle(self, message: dict[str, Any], fds: list[int]) -> None:
        op = message["op"]
        if op == "tick":
            self.send(op="tick")
        elif op == "fork":
            self._fork(message["number"], message["args"], fds[0])
        elif op == "kill" and (pid := self._pids.get(message["number"])):
            os.kill(pid, signal.SIGKILL)
        elif op == "quit":
            self._end()

    def _fork(self, number: int, args: dict[str, Any], fd: int) -> None:
        fork_server = os.getpid()
        try:
            pid = os.fork()
        except OSError as error:  # out of processes or memory; only this connection fails
            helper.logger.error("Cannot start an RPC process (%s): %s", self._name, error)
            os.close(fd)
            self.send(op="exited", number=number)
            return
        if pid:
            os.close(fd)
            self._pids[number] = pid
            return
        try:
            helper.end_with(fork_server)
            self._sock.close()
            helper.set_name(self._name)
            self.role(socket.socket(fileno=fd), {**args, "sandboxed": self.sandboxed})
        except BaseException as error:
            helper.logger.exception("An RPC process (%s) failed: %s", self._name, error)
        finally:
            os._exit(1)

    def _reap(self) -> None:
        for number, pid in list(self._pids.items()):
            if os.waitpid(pid, os.WNOHANG)[0]:
                del self._pids[number]
                self.send(op="exited", number=number)

    def _end(self) -> None:
        deadline = time.monotonic() + _END_SECONDS
        while self._pids and time.monotonic() < deadline and os.getppid() == self._parent:
            time.sleep(0.01)
            self._reap()
        for pid in self._pids.values():
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
        os._exit(0)


def _self_test(*, sandboxed: bool) -> str | None:
    """Test RPC in a forked process, since the test starts threads. Return an error message, or None on success."""
    from hf_diloco.links.torch_rpc import agent

    read_end, write_end = os.pipe()
    fork_server = os.getpid()
    pid = os.fork()
    if pid == 0:
        text = ""
        try:
            helper.end_with(fork_server)
            agent.self_test(sandboxed=sandboxed)
        except BaseException as error:
            text = str(error) or type(error).__name__
        os.write(write_end, text.encode()[:4000])
        os._exit(0)
    os.close(write_end)
    with os.fdopen(read_end, "rb") as pipe:
        text = pipe.read().decode()
    _, status = os.waitpid(pid, 0)
    return text or (f"torch.distributed.rpc ended the process with status {status}" if status else None)


def _prepare(fork_server: _ForkServer, name: str) -> tuple[str | None, str | None]:
    """Import and test RPC, and return the tuple ``(rpc_error, sandbox_error)``. Each is None if its test passed."""
    try:
        import torch
        import torch.distributed.rpc.rref_proxy  # C++ imports it at the first call otherwise

        from hf_diloco.links.torch_rpc import wire

        torch.ones(1).add_(1)  # the first operation reads CPU information, which the sandbox forbids
        wire.install()
        module = {CLIENT_ROLE: "client", SERVER_ROLE: "server"}[name]
        fork_server.role = importlib.import_module(f"hf_diloco.links.torch_rpc.{module}").main
    except UnsupportedError as error:
        return str(error), None
    except (ImportError, AttributeError) as error:
        return f"Cannot import torch.distributed.rpc ({error}). Install a Linux build of torch {TESTED_TORCH}.", None
    no_sandbox = _self_test(sandboxed=True)
    fork_server.sandboxed = no_sandbox is None
    return _self_test(sandboxed=False) if no_sandbox else None, no_sandbox


def main() -> None:
    """Entry point of the fork server process."""
    name = sys.argv[3]
    sock, parent = helper.begin(f"{name}-0")
    fork_server = _ForkServer(sock, parent, name)
    problem, no_sandbox = _prepare(fork_server, name)
    if problem:
        fork_server.send(op="unsupported", text=problem)
    else:
        gc.freeze()  # garbage collection in the children would copy shared pages
        fork_server.send(op="ready", no_sandbox=no_sandbox)
    fork_server.run()


if __name__ == "__main__":
    main()
