"""A torch.distributed.rpc agent that connects to a known peer address without a rendezvous.

Private RPC APIs are only used here and in ``wire``. :func:`self_test` detects PyTorch releases that break them.
"""

# torch does not annotate these:
# mypy: disable-error-code="attr-defined, no-untyped-call, arg-type"

import os
import pickle

import torch
import torch.distributed as dist
import torch.distributed.autograd as dist_autograd
import torch.distributed.rpc as rpc
from torch.distributed.rpc import api, internal

from hf_diloco.errors import UnsupportedError
from hf_diloco.links.host.buffers import Buffer
from hf_diloco.links.torch_rpc import TESTED_TORCH, sandbox, wire

_URL_PREFIX = "uv://127.0.0.1:"
# With "lo", RPC binds its first address, which can be ::1 (gVisor). With an invalid name, it uses 127.0.0.1.
_NO_INTERFACE = "no/interface"
_TEST_PAYLOAD = b"hf-diloco self-test"


class Agent:
    """The process-wide RPC agent. It listens on loopback and runs until the process calls ``os._exit``."""

    def __init__(self, name: str, *, num_threads: int) -> None:
        os.environ["TP_SOCKET_IFNAME"] = _NO_INTERFACE
        self._store = dist.HashStore()
        options = rpc.TensorPipeRpcBackendOptions(
            num_worker_threads=num_threads, rpc_timeout=60, _transports=["uv"], _channels=["basic"]
        )
        dist_autograd._init(0)
        self._agent = rpc.TensorPipeAgent(self._store, name, 0, None, options, {}, [])
        api._init_rpc_states(self._agent)
        url = self._store.get(f"addrs/{name}").decode()
        if not url.startswith(_URL_PREFIX):
            raise UnsupportedError(f"RPC listens at {url!r}, expected {_URL_PREFIX}<port>")
        self.port = int(url.removeprefix(_URL_PREFIX))
        self._num_peers = 0

    def add_peer(self, port: int) -> str:
        """Register the peer at a loopback port and return its worker name. Each name uses separate connections."""
        self._num_peers += 1
        name = f"peer{self._num_peers}"
        self._store.set(f"addrs/{name}", f"{_URL_PREFIX}{port}")
        self._agent._update_group_membership(rpc.WorkerInfo(name, self._num_peers), [], {}, True)
        return name


def _shared_payload() -> torch.Tensor:
    size = len(_TEST_PAYLOAD)
    try:
        buffer = Buffer(0, size)
        buffer.write(0, size, torch.tensor(list(_TEST_PAYLOAD), dtype=torch.uint8))
    except (OSError, AttributeError) as error:
        raise UnsupportedError(
            f"Cannot allocate shared memory ({error}). hf-diloco requires glibc 2.27 or later, and a kernel or "
            "container that allows memfd_create."
        ) from error
    return wire.exact_piece(buffer.tensor, 0, size)


def self_test(*, sandboxed: bool) -> None:
    """Check that an RPC agent can start, call itself without a rendezvous and reject pickled data.

    Run this in a disposable process. Raises `UnsupportedError` if a check fails.
    """
    payload = _shared_payload()
    if sandboxed:
        sandbox.before_agent()
    try:
        agent = Agent("self", num_threads=2)
        to_self = agent.add_peer(agent.port)
        wire.offer("echo", lambda value: value)
        if bytes(wire.call(to_self, "echo", payload, timeout_seconds=10).wait().tolist()) != _TEST_PAYLOAD:
            raise UnsupportedError("the test payload was corrupted")
        if sandboxed:
            sandbox.lock(may_connect=False)
            sandbox.check_locked()
            if wire.call(to_self, "echo", torch.ones(1), timeout_seconds=10).wait() != 1:
                raise sandbox.NoSandboxError("RPC needs a system call that the sandbox blocks")
        foreign = pickle.dumps((os.getpid, ()))
        try:
            rpc._invoke_rpc_python_udf(agent._agent.get_worker_info(to_self), foreign, [], 10.0, False).wait()
        except Exception as error:
            if "refused" not in str(error):
                raise
        else:
            raise UnsupportedError("a pickle was not rejected")
        if internal.deserialize(foreign, []).__class__ is not AttributeError:
            raise UnsupportedError("the codec was not replaced")
    except sandbox.NoSandboxError:
        raise
    except Exception as error:
        raise UnsupportedError(
            f"The torch.distributed.rpc self-test failed with torch {torch.__version__} ({type(error).__name__}: "
            f"{str(error)[:200]}). Check that 127.0.0.1 is reachable, and use a tested torch version "
            f"({TESTED_TORCH})."
        ) from error
