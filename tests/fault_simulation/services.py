"""Starts simulated processes, and restarts each one after a delay of its own, as a cluster's scheduler does."""

import signal
from collections.abc import Callable
from typing import Any

import typer

from fault_simulation.scenario import log_uniform
from fault_simulation.scheduler import Process, scheduler
from fault_simulation.script import BadExampleError
from fault_simulation.seams import send_signal
from fault_simulation.threads import Event, Thread
from hf_diloco.cli.app import make_app
from hf_diloco.errors import DiLoCoError

_COMMANDS = typer.main.get_command(make_app("syncer", "shard", "stop", "evict", "branch", "export"))


def hf_diloco(*words: object, **options: Any) -> int:
    """Run a command in the current simulated process, and return its exit code."""
    if words[0] == "syncer":  # As under a launcher, the status tells whether a finished run has left out data.
        options["launched"] = True
    flags = [f"--{name.replace('_', '-')}" + ("" if value is True else f"={value}") for name, value in options.items()]
    return _COMMANDS.main([*map(str, words), *flags], standalone_mode=False) or 0


class Service:
    """A program that is restarted until its ``main`` returns True, or until it is stopped.

    Attributes:
        excuses: The errors that a process may end with. Faults add those that they can cause.
    """

    def __init__(self, name: str, main: Callable[[], bool], step_seconds: float) -> None:
        self.name = name
        self.process: Process | None = None
        self.is_done = False
        self.excuses: list[Callable[[Exception], bool]] = []
        self._main = main
        self._step_seconds = step_seconds
        self._is_wanted = False
        self._exited = Event()
        self._num_writes_left = 0
        self._after_kill: Callable[[], None] | None = None

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.is_alive

    def start(self) -> None:
        self._is_wanted, self.is_done = True, False
        delay_seconds = log_uniform(scheduler.rng, 0.2, 15.0) * max(self._step_seconds, 0.3)
        scheduler.call_at(scheduler.now + delay_seconds, self._spawn)

    def kill(self) -> None:
        if self.is_running:
            self.process.kill()

    def kill_at_write(self, number: int, after_kill: Callable[[], None] | None = None) -> None:
        """Kill this process or a later one just before the given write, counted from now."""
        self._num_writes_left, self._after_kill = number, after_kill

    def terminate(self) -> None:
        if self.is_running:
            send_signal(self.process.pid, signal.SIGTERM)

    def disable_restarts(self) -> None:
        self._is_wanted = False

    def stop(self, grace_seconds: float = 0.0) -> None:
        """End the process, and do not restart it."""
        self._is_wanted = False
        if grace_seconds and self.is_running:
            self.terminate()
            self._exited.wait(grace_seconds)
        self.kill()

    def _spawn(self) -> None:
        if self._is_wanted and not self.is_running and not self.is_done:
            scheduler.note(f"{self.name} starts")
            self._exited.clear()
            self.process = scheduler.new_process(self.name)
            self.process.before_write = self._before_write
            self.process.at_exit.append(self._on_exit)
            Thread(self._run, process=self.process).start()

    def _run(self) -> None:
        try:
            self.is_done = self._main()
            scheduler.note(f"{self.name} {'is done' if self.is_done else 'exits early'}")
        except SystemExit:
            scheduler.note(f"{self.name} exits early")
        except (DiLoCoError, BadExampleError, OSError) as error:
            scheduler.note(f"{self.name} fails: {error}")
            if not any(excuses(error) for excuses in self.excuses):
                raise
        self.process.kill()

    def _on_exit(self) -> None:
        self._exited.set()
        if self._is_wanted and not self.is_done:
            self.start()

    def _before_write(self, what: str) -> None:
        self._num_writes_left -= 1
        if self._num_writes_left == 0:
            scheduler.note(f"{self.name} is killed before it can {what}")
            if self._after_kill is not None:
                scheduler.call_at(scheduler.now, self._after_kill)
            self.process.kill()
