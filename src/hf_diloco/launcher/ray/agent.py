"""The Ray actor that runs a learner or a syncer shard on one node."""

import enum
import os
import socket
import sys
import tempfile
import time
from pathlib import Path

import psutil
import ray

from hf_diloco.launcher.commands import Launcher, clean_environment, syncer_environment
from hf_diloco.launcher.learner import start_learner
from hf_diloco.launcher.ray.outputs import Workspace
from hf_diloco.launcher.ray.resources import LearnerSpec
from hf_diloco.processes.causes import Cause
from hf_diloco.processes.child import Child
from hf_diloco.processes.lifecycle import Failure
from hf_diloco.processes.output import LogFollower

Endpoint = tuple[str, int]


class Request(enum.IntEnum):
    """A request from the Ray driver to keep a command running, stop it gracefully, or kill it."""

    RUN = 0
    STOP = 1
    KILL = 2


class Agent:
    """Runs one command as a child process, which stops when this actor exits.

    Args:
        grace_seconds: Time from SIGTERM to SIGKILL.
    """

    def __init__(self, grace_seconds: float) -> None:
        self._grace_seconds = grace_seconds
        self._host = ray.util.get_node_ip_address()
        # An anonymous file needs no cleanup, even if the actor is killed.
        self._log_file = tempfile.TemporaryFile()  # noqa: SIM115
        self._log = Path(f"/proc/{os.getpid()}/fd/{self._log_file.fileno()}")
        self._output = LogFollower(self._log)
        self._name = f"The process on {self._host}"
        self._child: Child | None = None

    def endpoint(self) -> Endpoint:
        """Return this node's address and a free port on it."""
        with socket.socket(socket.AF_INET6 if ":" in self._host else socket.AF_INET) as sock:
            sock.bind((self._host, 0))
            return self._host, sock.getsockname()[1]

    def start_learner(
        self,
        spec: LearnerSpec,
        script: list[str],
        environment: dict[str, str],
        working_directory: Path | None,
        node_rank: int,
        main: Endpoint,
    ) -> Workspace:
        """Start the learner's ranks on this node. `main` is the rendezvous address for multi-node learners."""
        launcher = Launcher(config=spec.config, num_processes=spec.num_processes, gpus=())
        num_threads = max(1, int(spec.bundle["CPU"]) * spec.num_nodes // spec.num_processes)
        defaults = clean_environment() | {"PYTHONUNBUFFERED": "1", "OMP_NUM_THREADS": str(num_threads)}
        if "GPU" not in spec.bundle:  # otherwise Ray has selected the devices
            defaults |= launcher.environment
        options = []
        if spec.num_nodes > 1:
            options += ["--num_machines", str(spec.num_nodes), "--machine_rank", str(node_rank), "--same_network"]
            options += ["--main_process_ip", main[0], "--main_process_port", str(main[1]), "--rdzv_backend", "static"]
            options += ["--deepspeed_multinode_launcher", "standard"]
            for name, addresses in psutil.net_if_addrs().items():
                if any(address.address == self._host for address in addresses):
                    defaults.setdefault("GLOO_SOCKET_IFNAME", name)  # the host name may resolve to loopback
        node_id = ray.get_runtime_context().get_node_id()
        workspace = Workspace(node_id, self._host, working_directory or Path.cwd(), time.time_ns())
        self._child = start_learner(
            self._name,
            launcher,
            script,
            self._log,
            defaults | environment,
            grace_seconds=self._grace_seconds,
            accelerate_options=options,
            working_directory=working_directory,
        )
        return workspace

    def start_shard(self, arguments: list[str], environment: dict[str, str]) -> None:
        """Start a syncer shard with the given Python interpreter arguments."""
        command, environment = [sys.executable, *arguments], syncer_environment() | environment
        self._child = Child(
            self._name, command, self._log, environment, grace_seconds=self._grace_seconds, waits_for_work=True
        )

    def poll(self, request: Request) -> tuple[int | None, bytes, Failure, Cause, list[str]]:
        """Stop or kill the process if requested, and return `(exit_code, new_output, failure, cause, local_saves)`."""
        assert self._child is not None
        if request >= Request.STOP:
            self._child.stop()
        if request == Request.KILL:
            self._child.stop_immediately()
        code = self._child.poll()
        if code is not None:
            self._child.kill()
        failure, cause = (self._child.failure(), self._child.cause()) if code else (Failure(), Cause())
        return code, self._output.read(), failure, cause, self._child.local_saves()
