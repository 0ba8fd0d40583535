"""Lets the Ray driver control a command that runs on one or more nodes."""

import contextlib
import threading
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import ray

from hf_diloco.launcher.ray.agent import Agent, Endpoint, Request
from hf_diloco.launcher.ray.placement import Placement
from hf_diloco.processes.causes import Cause
from hf_diloco.processes.child import NODE_LOST
from hf_diloco.processes.learner_processes import KILLED
from hf_diloco.processes.lifecycle import Failure
from hf_diloco.processes.output import LogTail, size_of

_POLL_SECONDS = 0.5
# By default, an exiting actor kills its direct child. That is the guard, which would then leave the ranks running.
_AGENT_ENVIRONMENT = {"env_vars": {"RAY_kill_child_processes_on_worker_exit": "false"}}


class _Abandoned(Exception):
    """Raised when the driver stops waiting for the Ray actors."""


class RayProcess:
    """Runs a command in Ray actors and copies its output to a local log. Blocking calls run in a background thread.

    Args:
        name: Name of the process in messages.
        log: Path of the local log file.
        placement: Selects the nodes on which the actors are scheduled.
        start: Function that starts the command on one actor and returns the Ray object reference of that call. Its
            arguments are the actor, its node rank and the endpoint of the first node.
        grace_seconds: Time to wait after `stop` before sending SIGKILL.
        report: Called from the background thread with a message each time the command starts running.
        on_started: Called from the background thread with the result of each `start` call.
    """

    def __init__(
        self,
        name: str,
        log: Path,
        placement: Placement,
        start: Callable[[Any, int, Endpoint], Any],
        *,
        grace_seconds: float,
        report: Callable[[str], None],
        on_started: Callable[[Any], None] = lambda _result: None,
    ) -> None:
        self.name = name
        self.log = log
        self.grace_seconds = grace_seconds
        self._placement = placement
        self._start = start
        self._report = report
        self._on_started = on_started
        self._request = Request.RUN
        self._abandoned = threading.Event()
        self._exit_code: int | None = None
        self.restart()

    def prepare_restart(self) -> None:
        """Do nothing, since the command may be restarted on a different node."""

    def restart(self) -> None:
        """Start the command as soon as Ray has resources for it."""
        self._exit_code = None
        self._failure = Failure()
        self._cause = Cause()
        self._local_saves: dict[str, None] = {}
        self._log_offset = size_of(self.log)
        self._thread = threading.Thread(target=self._run, name=self.name, daemon=True)
        self._thread.start()

    def poll(self) -> int | None:
        """Return the exit code of the first node that failed, 0 if none did, or None while the command runs."""
        return None if self._thread.is_alive() else self._exit_code

    def tail(self) -> LogTail:
        """Return the last lines of output since the most recent start."""
        return LogTail.read(self.log, self._log_offset)

    def failure(self) -> Failure:
        """Return the kind of the last failure, as reported by the command's processes."""
        return self._failure

    def cause(self) -> Cause:
        """Return an explanation of the last failure, if the command's processes have reported one."""
        return self._cause

    def local_saves(self) -> list[str]:
        """Return the paths to which the command has saved local parameters since it was last started."""
        return list(self._local_saves)

    def stop(self) -> None:
        """Start a graceful shutdown. Resources are released once the command exits."""
        self._request = max(self._request, Request.STOP)
        self._release_if_done()

    def stop_immediately(self) -> None:
        """Kill the command without waiting for the rest of the grace period."""
        self._request = Request.KILL

    def wait(self, timeout_seconds: float) -> bool:
        """Wait for the command to exit. Return False on timeout."""
        self._thread.join(timeout_seconds)
        return not self._thread.is_alive()

    def kill(self) -> None:
        """Stop waiting for unresponsive nodes, and kill the actors."""
        self._abandoned.set()

    def _release_if_done(self) -> None:
        if self._request >= Request.STOP and self._exit_code is not None:
            with contextlib.suppress(ray.exceptions.RayError):  # the cluster may be gone
                self._placement.release()

    def _run(self) -> None:
        agents: list[Any] = []
        try:
            code = self._run_on(agents)
        except _Abandoned:
            code = KILLED
        except Exception as error:
            self._write(traceback.format_exc().encode())
            is_lost = isinstance(error, ray.exceptions.RayActorError) and not error.actor_init_failed
            code = NODE_LOST if is_lost or isinstance(error, ray.exceptions.ActorUnschedulableError) else 1
        _kill(agents)
        self._exit_code = code
        self._release_if_done()

    def _place(self, agents: list[Any], num_retries: int = 2) -> list[Endpoint]:
        """Create the actors, append them to `agents`, and wait until all of them are running."""
        for options in self._placement.actor_options():
            actor = ray.remote(Agent).options(runtime_env=_AGENT_ENVIRONMENT, **options)
            agents.append(actor.remote(self.grace_seconds))
        try:
            return [self._get(agent.endpoint.remote(), lambda: self._request != Request.RUN) for agent in agents]
        except ray.exceptions.RayActorError, ray.exceptions.ActorUnschedulableError:
            # Ray reports a lost actor before its lost node, and may place the replacement on that node.
            if not num_retries:
                raise
            _kill(agents)
            return self._place(agents, num_retries - 1)

    def _run_on(self, agents: list[Any]) -> int:
        try:
            endpoints = self._place(agents)
        except _Abandoned:
            return 0  # stopped while waiting for resources
        hosts = [host for host, _ in endpoints]
        self._placement.remember(hosts)
        for call in [self._start(agent, rank, endpoints[0]) for rank, agent in enumerate(agents)]:
            self._on_started(self._get(call, self._abandoned.is_set))
        self._report(f"{self.name} is running on {', '.join(hosts)}.")
        running = list(agents)
        failure = 0
        while running:
            if self._abandoned.wait(_POLL_SECONDS):
                raise _Abandoned
            request = Request.KILL if failure else self._request  # the other ranks would hang in a collective
            for agent, call in [(agent, agent.poll.remote(request)) for agent in running]:
                try:
                    code, output, kind, cause, saves = self._get(call, self._abandoned.is_set)
                    self._local_saves |= dict.fromkeys(saves)
                    if request != Request.KILL:
                        self._failure = max(self._failure, kind)
                    self._cause = max(self._cause, cause)
                except (ray.exceptions.RayActorError, ray.exceptions.OutOfMemoryError) as error:
                    code = NODE_LOST
                    output = f"\n{error}\n".encode()
                self._write(output)
                if code is not None:
                    running.remove(agent)
                    failure = failure or code
        return failure

    def _get(self, call: Any, discards_progress: Callable[[], bool]) -> Any:
        while not discards_progress():
            with contextlib.suppress(ray.exceptions.GetTimeoutError):
                return ray.get(call, timeout=_POLL_SECONDS)
        raise _Abandoned

    def _write(self, output: bytes) -> None:
        with contextlib.suppress(OSError), self.log.open("ab") as log:  # a full disk must not end training
            log.write(output)


def _kill(agents: list[Any]) -> None:
    while agents:
        with contextlib.suppress(ray.exceptions.RayError):
            ray.kill(agents.pop())
