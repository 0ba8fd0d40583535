"""A syncer and its learners on one machine: started, watched, and all ended in the end."""

from __future__ import annotations

import datetime
import math
import shlex
import signal
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from types import FrameType

from hf_diloco.errors import DiLoCoError
from hf_diloco.launcher.commands import Launcher, clean_environment, shared_environment
from hf_diloco.monitoring.display import Display
from hf_diloco.monitoring.formatting import count, learners, number, shorter, start_gate
from hf_diloco.monitoring.notices import Notices
from hf_diloco.processes.child import TAIL_MARK, Child, meaning
from hf_diloco.processes.guard import STANDBY, stop_signals
from hf_diloco.syncer.disk.run_directory import RunDirectory

_POLL_SECONDS = 0.25
_SYNCER_START_SECONDS = 180.0  # importing torch from a cold disk takes its time
_SYNCER_GRACE_SECONDS = 300.0  # it writes a checkpoint and the model
_SYNCER_RESTARTS = 10  # in a row, also where learners are not started again: the run would be lost with it
_SYNCER_PATIENCE_SECONDS = 3.0  # until it knows that the last learner has gone
_GUARD_SECONDS = 5.0
_DRAIN_SHARE = 1 / 3  # of the learners' grace time; the rest is for the end of a step, and to save
_SAME_REQUEST_SECONDS = 1.0  # terminals and service managers may send two kinds of signal at once
_LINKED = ("joining", "training", "idle", "finished")


class LocalRun:
    """One run on this machine.

    Args:
        directory: the run directory.
        launchers: how each learner is started.
        script: path of the training script, and its arguments.
        grace_seconds: from SIGTERM to SIGKILL of the learners, when we are told to stop.
        max_restarts: in a row without a merge, of each learner; and of the syncer, if it is more than a few.
        listen: host and port of the syncer.
    """

    def __init__(
        self,
        directory: RunDirectory,
        launchers: Sequence[Launcher],
        script: list[str],
        *,
        grace_seconds: float = 30.0,
        max_restarts: int = 0,
        listen: str = "127.0.0.1:0",
    ) -> None:
        self.directory = directory
        self._shown = shorter(directory.path)
        self.notices = Notices(directory.tape)
        self._launchers, self._script = launchers, script
        self._grace_seconds, self._max_restarts, self._listen = grace_seconds, max_restarts, listen
        self.syncer: Child | None = None
        self.learners: list[Child] = []
        self._had_ended = False
        self._num_signals = 0
        self._signalled_at = -math.inf
        self._join: list[dict[str, str]] = []  # environment of each learner
        self._last_lines: set[str] = set()  # of logs, that were shown

    def run(self, display: Display, syncer_flags: list[str], num_shards: int) -> bool:
        """Start all, wait for the end, end all. Returns whether the run finished and every learner ended with 0.

        Raises:
            DiLoCoError: the syncer or a learner could not be started.
        """
        self.display = display
        before = {number: signal.signal(number, self._on_signal) for number in stop_signals()}
        try:
            try:
                address = self._start_syncer(syncer_flags)
                if address:
                    self._start_learners(address, num_shards)
                    self._watch()
            finally:
                self.end_all()
            return self._had_ended or self._summary()
        finally:
            for signal_number, handler in before.items():
                signal.signal(signal_number, handler)

    def _on_signal(self, signal_number: int, frame: FrameType | None) -> None:
        now = time.monotonic()
        if now - self._signalled_at > _SAME_REQUEST_SECONDS:
            self._num_signals += 1
            self._signalled_at = now

    # -------------------------------------------------------------------------------------------------------- starting

    def _start_syncer(self, flags: list[str]) -> str | None:
        """Start the syncer; its address, or None if we were told to stop before it had one, or the run had ended."""
        last_written = self.directory.read_status().get("time")  # by the syncer of an earlier launch
        command = [sys.executable, "-m", "hf_diloco.cli.main", "syncer", "--listen", self._listen]
        self.syncer = syncer = Child(
            "The syncer",
            [*command, "--run-dir", str(self.directory.path), *flags],  # started again, it has the port of before
            self.directory.logs / "syncer.log",
            # Threads that wait for each other leave the cores to the learners.
            {"OMP_WAIT_POLICY": "PASSIVE", **clean_environment(), "PYTHONUNBUFFERED": "1"},
            grace_seconds=_SYNCER_GRACE_SECONDS,
            max_restarts=max(self._max_restarts, _SYNCER_RESTARTS),
            last_merged=lambda: self.notices.merged.get(None),
            only_after_signals=True,
        )
        self.display.message(f"Run directory {self._shown}; the syncer starts ...")
        deadline = time.monotonic() + _SYNCER_START_SECONDS
        while not self._num_signals:
            status = self.directory.read_status()
            if status.get("time") not in (None, last_written):
                return str(status["address"])
            if syncer.poll() == 0:  # the run had ended before
                self._had_ended = True
                self.display.message(syncer.shown_tail())
                return None
            if syncer.poll() is not None:
                raise DiLoCoError(f"the syncer ended at once.\n{syncer.shown_tail()}")
            if time.monotonic() > deadline:
                raise DiLoCoError(
                    f"the syncer has no address after {_SYNCER_START_SECONDS:.0f} s.\n{syncer.shown_tail()}"
                )
            time.sleep(_POLL_SECONDS)
        return None

    def around(self, learner_id: int) -> list[str]:
        """Words for Python before those of the learner; a subclass may put something around it."""
        return []

    def _start_learners(self, address: str, num_shards: int) -> None:
        assert self.syncer is not None
        num_processes = sum(launcher.num_processes for launcher in self._launchers)
        shared = shared_environment(self._launchers)
        gpus = [gpu for launcher in self._launchers for gpu in launcher.gpus]
        if len(set(gpus)) < len(gpus):
            self.display.message(f"The learners share {len(set(gpus))} GPU(s).", style="yellow")
        here = address.replace("0.0.0.0", "127.0.0.1").replace("[::]", "[::1]")
        for learner_id, launcher in enumerate(self._launchers):
            join = {
                "HF_DILOCO_SYNCER": here,
                "HF_DILOCO_TOKEN_FILE": str(self.directory.token),
                "HF_DILOCO_NUM_SHARDS": str(num_shards),
                "HF_DILOCO_DRAIN_SECONDS": f"{_DRAIN_SHARE * self._grace_seconds:g}",
                "HF_DILOCO_LEARNER_ID": str(learner_id),
                **launcher.environment,
            }
            self._join.append(join)
            python = [sys.executable, *self.around(learner_id)]
            has_standby = self._max_restarts > 0 and launcher.is_plain
            learner = Child(
                f"Learner {learner_id}",
                [*python, *launcher.command(self._script)],
                self.directory.logs / f"learner-{learner_id}.log",
                {**shared, **join},
                grace_seconds=self._grace_seconds,
                max_restarts=self._max_restarts,
                last_merged=partial(self.notices.merged.get, learner_id),
                keeps_alive=self.syncer,  # which, if we die, ends after the learners
                standby=[*python, "-m", STANDBY, *self._script] if has_standby else None,
            )
            self.learners.append(learner)
        who = f"{len(self.learners)} learners" if len(self.learners) > 1 else "1 learner"
        several = f" of {num_processes} processes in all" if num_processes > len(self.learners) else ""
        self.display.message(f"Syncer at {address}; {who}{several} started, logs in {self._shown / 'logs'}")

    # -------------------------------------------------------------------------------------------------------- watching

    def _watch(self) -> None:
        """Return when the run is over, one way or another, or we were told to stop."""
        syncer = self.syncer
        assert syncer is not None
        self._look_while(lambda: syncer.exit_code is None and not self._is_deserted())
        if syncer.exit_code is None:  # a run that is finishing gets the time for it
            patience = time.monotonic() + _SYNCER_PATIENCE_SECONDS

            def may_finish() -> bool:
                is_finishing = self.directory.read_status().get("state") in ("finishing", "finished")
                return syncer.exit_code is None and (is_finishing or time.monotonic() < patience)

            self._look_while(may_finish)
        elif syncer.exit_code == 0:
            self._call_off_restarts()
            self._look_while(lambda: not self._all_learners_ended())  # they evaluate, save, and end by themselves
        else:
            self.display.message("Without a syncer the learners are told to stop.", style="red")

    def _look_while(self, goes_on: Callable[[], bool]) -> None:
        while not self._num_signals and goes_on():
            self.display.update(self.directory.read_status())
            self.look()
            time.sleep(_POLL_SECONDS)

    def look(self) -> None:
        """Say what the syncer warns of and how each process ended that did; start it again if it is to be."""
        assert self.syncer is not None
        self._tell_notices()
        if text := self.syncer.look():
            self.display.message(text, style="yellow" if self.syncer.exit_code is None else "")
        texts = [learner.look() for learner in self.learners]  # all of them, to know whether any is left
        for learner_id, text in enumerate(texts):
            if text is None:
                continue
            lost = self.learners[learner_id].exit_code not in (None, 0) and not self._num_signals
            what_now = f"\n{self._what_without(learner_id)}" if lost else ""
            self.display.message(self._briefly(text) + what_now, style="red" if lost else "")

    def _briefly(self, text: str) -> str:
        """All learners may stumble over one mistake: what led to a last line that was shown already is left out."""
        lines = text.splitlines()
        tail = [line for line in lines if line.startswith(TAIL_MARK)]
        if tail and tail[-1] in self._last_lines:
            lines = [line for line in lines if line not in tail[:-1]]
        self._last_lines.update(tail[-1:])
        return "\n".join(lines)

    def _tell_notices(self) -> None:
        for notice in self.notices.new():
            self.display.message(notice, style="yellow")

    def _what_without(self, learner_id: int) -> str:
        """How it goes on without this learner."""
        if self._all_learners_ended():
            return "No learner of this launch is left; without others, started by hand, the run ends here."
        others = "The others go on."
        if gate := start_gate(self.directory.read_status()):
            others = f"The run has not begun: it is waiting{gate}. Ctrl-C ends it."
        if (self.learners[learner_id].exit_code or 0) <= 128:
            return others  # it ended by itself, and would again
        line = " ".join(f"{name}={shlex.quote(value)}" for name, value in self._join[learner_id].items())
        return f"{others} To start it again: {line} {self._launchers[learner_id].by_hand} {shlex.join(self._script)}"

    def _all_learners_ended(self) -> bool:
        return all(learner.exit_code is not None for learner in self.learners)

    def _is_deserted(self) -> bool:
        """All learners have ended, and there is none that was started by hand."""
        states = (learner.get("state") for learner in learners(self.directory.read_status()))
        return self._all_learners_ended() and not any(state in _LINKED for state in states)

    def _call_off_restarts(self) -> None:
        """Who was being started again when the run ended would look for its syncer in vain."""
        states = {row.get("learner_id"): row.get("state") for row in learners(self.directory.read_status())}
        for learner_id, learner in enumerate(self.learners):
            if learner.waits or (learner.num_restarts and states.get(learner_id) == "absent"):
                learner.call_off()
                self.display.message(f"{learner.name} was not back before the run had ended.")
            else:
                learner.settle()

    # ---------------------------------------------------------------------------------------------------------- ending

    def end_all(self) -> None:
        """Learners first, then the syncer; nothing is left when this returns."""
        if self.syncer is not None:
            self.syncer.settle()
        running = [learner for learner in self.learners if learner.poll() is None]
        if running:
            self.display.message(
                f"Stopping the learners: they ship what they have and save, for at most {self._grace_seconds:.0f} s "
                "(Ctrl-C ends them at once) ..."
            )
        self._stop(self.learners)
        if self.syncer is not None:
            if self.syncer.poll() is None:
                self.display.message("Stopping the syncer; it writes the values it has ...")
            self._stop([self.syncer])
        self._tell_notices()  # of its last moments

    @property
    def may_go_on(self) -> bool:
        """The run was ended before its end, and there is something to go on from."""
        has_finished = self.syncer is not None and self.syncer.exit_code == 0
        return not has_finished and self.directory.has_checkpoints

    def _stop(self, children: list[Child]) -> None:
        """Stop these and wait for their end; at once if we are told so again."""
        for item in children:
            item.stop()
        num_signals = num_signals_before = self._num_signals
        for item in children:
            deadline = time.monotonic() + item.grace_seconds + _GUARD_SECONDS
            while not item.wait(_POLL_SECONDS):
                if status := self.directory.read_status():
                    self.display.update({**status, "state": "stopping"})
                if self._num_signals > num_signals:
                    num_signals = self._num_signals
                    for other in children:
                        other.stop_at_once()
                if time.monotonic() >= deadline:
                    item.kill()
            item.kill()  # if its guard was killed, others of its group may be there
        for item in children:
            if item.exit_code is None:
                item.settle()
                too_slow = item.exit_code == 128 + signal.SIGKILL and self._num_signals == num_signals_before
                why = f", not done after {item.grace_seconds:.0f} s: see --grace-seconds" if too_slow else ""
                self.display.message(f"{item.name} has ended ({meaning(item.exit_code or 0)}{why}).")

    def _summary(self) -> bool:
        """Say how it went; True if all is well."""
        assert self.syncer is not None
        status = self.directory.read_status()
        finished = self.syncer.exit_code == 0
        self.display.end(status if finished else {**status, "state": "stopped"})
        good_ends = {0, *(128 + number for number in stop_signals() if self._num_signals)}  # some while they load
        failed = [learner for learner in self.learners if learner.exit_code not in good_ends and not learner.called_off]
        mean = number(status.get("mean_participants"))
        outer_step, total_steps = number(status.get("outer_step")), number(status.get("total_steps"))
        is_short = outer_step is not None and total_steps is not None and outer_step < total_steps
        lines = [
            f"The run {'has finished' if finished else 'was stopped before its end'}: outer step "
            f"{count(status.get('outer_step'))} of {count(status.get('total_steps'))}, "
            f"{count(status.get('merges'))} merges, mean participants {'-' if mean is None else f'{mean:.2f}'}",
        ]
        if finished and is_short:
            lines.append(
                "It ended before its last step, as the training of a learner did (epochs or data that ran out, early "
                "stopping): see the warnings in the learners' logs."
            )
        if self.learners and not learners(status) and not failed and not self._num_signals:
            lines.append(
                "No learner ever joined the run: the scripts ended without it. A script joins by DiLoCoCallback() in "
                "the callbacks of its Trainer, whose train() it calls, or by `with DiLoCo(...) as diloco:` around its "
                "loop."
            )
        for item in failed:
            lines.append(f"{item.name.lower()} did not end well: {meaning(item.exit_code or 0)}; see {item.log}")
        lines.append(f"model: {self._shown / 'model'}" if self.directory.model.is_dir() else "model: none")
        good = finished and not failed and len(self.learners) == len(self._launchers)
        as_told = self._num_signals > 0 and not failed
        self.display.message("\n".join(lines), style="green" if good else "yellow" if as_told else "red")
        return good


def new_run_dir() -> Path:
    """Of a run that was given none."""
    return Path("runs") / datetime.datetime.now().strftime("%Y-%m-%d_%H-%M-%S")
