"""Decides which processes of a guarded command receive SIGTERM, and derives one exit code from theirs."""

import os
import signal

from hf_diloco.processes import lifecycle, tree

KILLED = 128 + 9  # SIGKILL, for which Windows has no name
TERMINATED = 128 + signal.SIGTERM


class LearnerProcesses:
    """The descendants of a guard: its command, and the ranks, trainers and helpers that the command starts.

    Args:
        main: The process id of the command.
        command: The command line with which it was started.
        events: The path of the lifecycle file.
        is_managed: Whether hf-diloco built the command, which is then either a launcher or a rank.

    Attributes:
        exit_code: The exit code of the main process (128 + n if killed by signal n), or None while it runs.
    """

    def __init__(self, main: int, command: list[str], events: str, *, is_managed: bool) -> None:
        self.exit_code: int | None = None
        self._main = main
        self._command = command
        self._events = events
        self._is_managed = is_managed
        self._orphans: dict[int, int | None] = {}  # exit codes of the children that outlived the command
        self._signalled: set[int] = set()
        self._nested: set[int] = set()  # trainers that were signalled before their ancestors

    @property
    def was_killed(self) -> bool:
        """Whether a signal has ended the main process."""
        return (self.exit_code or 0) > 128

    def reap(self) -> bool:
        """Reap exited child processes, and return whether any are still running."""
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return False
            if pid == 0:
                return True
            code = os.waitstatus_to_exitcode(status)
            code = code if code >= 0 else 128 - code
            if pid == self._main:
                self.exit_code = code
                self._orphans = dict.fromkeys(tree.children(os.getpid()))
            elif pid in self._orphans:
                self._orphans[pid] = code

    def terminate(self, *, is_requested: bool) -> bool:
        """Send SIGTERM to the training processes. Return False if none is alive, so that nothing needs time to save.

        A launcher such as ``torchrun`` is not signaled, because it would either die or send the ranks a second SIGTERM.
        It exits by itself with the exit code of its ranks, and the ranks stop their own child processes.

        If a rank runs the trainer in a subprocess (as `swift sft` does), only the trainer is signaled, because its
        parent processes would close its pipes or die without forwarding the signal.
        """
        has_launcher, trainers = self._has_launcher(), self._trainers()
        targets: set[int] = set()
        if has_launcher:
            targets = tree.children(self._main, os.getpid()) - {self._main}
        elif self.exit_code is None and (self._is_managed or self._main in trainers):
            targets = {self._main}
        if trainers - targets - {self._main} and (is_requested or self.exit_code == TERMINATED):
            targets = self._nested = trainers
        self._signal_once(targets or tree.descendants())
        return bool(targets) or has_launcher or not self._is_managed

    def terminate_rest(self) -> None:
        """Send SIGTERM to any newly started trainers, or to all remaining processes if no trainer is left."""
        if trainers := self._trainers():
            self._signal_once(trainers)
        elif self._nested or self.exit_code is not None:
            self._signal_once(tree.descendants())

    def result(self, stopped_exit_code: int) -> int:
        """Return the command's exit code. A graceful stop returns `stopped_exit_code` instead, unless that is 0."""
        events = lifecycle.read(self._events)
        code = self.exit_code or lifecycle.exit_code_of_success(events)
        if lifecycle.has_hung(events):
            return KILLED
        states = lifecycle.last_states(events)
        has_launcher = self._has_launcher()
        if code == TERMINATED and self._orphans and has_launcher and not self._nested:
            code = max(code or 0 for code in self._orphans.values())
        # These codes say nothing about the trainers: their ancestors were terminated, or a launcher that received
        # SIGTERM itself has exited with 1 or 143.
        if self._nested or code == TERMINATED or (code == 1 and has_launcher and stopped_exit_code):
            endings = {states[pid] for pid in lifecycle.trainers(events)}
            if lifecycle.EventKind.TRAINING in endings:
                return KILLED
            if endings.intersection(lifecycle.FAILURES):
                return lifecycle.exit_code(events) or 1
            if lifecycle.EventKind.STARTED in endings:  # the code after training was interrupted
                return TERMINATED
            return stopped_exit_code or (0 if self._nested else code)
        if code > 256 - signal.SIGRTMAX and lifecycle.find_failure(events).is_external:
            return 128 + 256 - code  # the parent of a killed trainer passed on its negative return code
        return (lifecycle.exit_code(events) or code) if code else stopped_exit_code

    def _has_launcher(self) -> bool:
        """Return whether the main process is a launcher. It is not once it has replaced itself by the script."""
        command = tree.command_of(self._main) if self.exit_code is None else []
        is_rank = self._main in lifecycle.last_states(lifecycle.read(self._events))
        return tree.is_launcher(command or self._command) and not is_rank

    def _trainers(self) -> set[int]:
        return lifecycle.trainers(lifecycle.read(self._events)) & tree.descendants()

    def _signal_once(self, pids: set[int]) -> None:
        tree.send(signal.SIGTERM, pids - self._signalled)
        self._signalled |= pids
