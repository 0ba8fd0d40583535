"""Does faults to a run that goes on, and undoes them."""

from __future__ import annotations

import contextlib
import random
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil

from hf_diloco.chaos.disk import DiskFaults
from hf_diloco.chaos.faults import NETWORK_KINDS, Fault
from hf_diloco.processes.guard import is_launcher
from hf_diloco.syncer.disk import events

_WEATHER_SECONDS = 0.2  # until a network has changed, with some to spare
_HELPERS = "hfd-"  # so begin the names of the processes that belong to links


@dataclass
class Happening:
    """A fault that was done; times are of the wall clock, as on the tape."""

    fault: Fault
    began_at: float
    ended_at: float | None = None
    hit: list[psutil.Process] = field(default_factory=list)

    def to_dict(self) -> dict[str, Any]:
        """For `hf-diloco report`."""
        whose = self.fault.learner_id if self.fault.concerns_one else None
        lasted_seconds = (self.ended_at or self.began_at) - self.began_at
        return events.to_line(
            events.Fault(
                time=self.began_at,
                learner_id=whose,
                fault=str(self.fault),
                lasted_seconds=lasted_seconds,
                drawn=self.fault.learner_id,
            )
        )


class Storm:
    """Faults, one after the other, and several at a time.

    Args:
        faults: in the order of their times.
        processes: gives those that run now, by learner id, None for the syncer; the first of each is its oldest.
        weather: a directory: the file ``learner-N`` in it says what is wrong with the network of that learner.
        say: told what happens, a line each.
        disk: needed for the faults ``disk_full`` and ``broken_checkpoint``.
    """

    def __init__(
        self,
        faults: Sequence[Fault],
        processes: Callable[[], Mapping[int | None, list[psutil.Process]]],
        weather: Path,
        say: Callable[[str], None] = lambda _text: None,
        disk: DiskFaults | None = None,
    ) -> None:
        self.happened: list[Happening] = []
        self._began_at = 0.0
        self._disk = disk
        self._faults = deque(faults)
        self._processes = processes
        self._weather = weather
        self._say = say

    def look(self) -> None:
        """Do what is due, and undo what is over. Time begins with the first call."""
        now = time.time()
        self._began_at = self._began_at or now
        for one in self._active():
            if now >= one.began_at + one.fault.seconds:
                self.undo(one)
        while self._faults and now >= self._began_at + self._faults[0].at_seconds:
            self.do(self._faults.popleft())

    def end(self) -> None:
        """No more faults, and undo all that is still going on."""
        self._faults.clear()
        for one in self._active():
            self.undo(one)

    def _active(self) -> list[Happening]:
        return [one for one in self.happened if one.ended_at is None]

    def do(self, fault: Fault) -> Happening:
        """Do this one now."""
        one = Happening(fault, time.time())
        self.happened.append(one)
        self._change_weather(fault.learner_id)
        if fault.kind == "late":  # this learner does not see the syncer die
            time.sleep(_WEATHER_SECONDS)
        with contextlib.suppress(psutil.NoSuchProcess):  # it ended just now
            one.hit = self._victims(fault)
        lasts = f" for {fault.seconds:.0f} s" if fault.kind in ("stop", "disk_full", *NETWORK_KINDS) else ""
        self._say(f"Fault: {fault}{lasts}")
        for process in one.hit:
            with contextlib.suppress(psutil.NoSuchProcess):
                self._hit(process, fault)
        return one

    def _hit(self, process: psutil.Process, fault: Fault) -> None:
        match fault.kind:
            case "stop":
                process.suspend()
            case "disk_full":
                assert self._disk is not None
                self._disk.fill(process)
            case "broken_checkpoint":
                assert self._disk is not None
                process.kill()
                if not self._disk.corrupt_checkpoint():
                    self._say("No checkpoint was corrupted, because the syncer has no other to fall back to.")
            case _:
                process.kill()

    def undo(self, one: Happening) -> None:
        """The fault is over."""
        one.ended_at = time.time()
        self._change_weather(one.fault.learner_id)
        if self._disk is not None and all(other.fault.kind != "disk_full" for other in self._active()):
            self._disk.free()
        still_stopped = [process for other in self._active() if other.fault.kind == "stop" for process in other.hit]
        for process in one.hit:
            if one.fault.kind == "stop" and process not in still_stopped:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.resume()

    def _change_weather(self, learner_id: int) -> None:
        """The last network fault that goes on at this learner is what its network is like."""
        kinds = [one.fault.kind for one in self._active() if one.fault.learner_id == learner_id]
        weather = ["", *(kind.replace("late", "cut") for kind in kinds if kind in NETWORK_KINDS)]
        (self._weather / f"learner-{learner_id}").write_text(weather[-1])

    def _victims(self, fault: Fault) -> list[psutil.Process]:
        """Whom a signal hits."""
        everybody = self._processes()
        learner = everybody.get(fault.learner_id, [])
        syncer = everybody.get(None, [])
        # While the coordinator is down, the first process belongs to a shard.
        coordinator = [one for one in syncer[:1] if not _is_shard(one) and not _helper(one)]
        if fault.kind in NETWORK_KINDS:
            return coordinator if fault.kind == "late" else []
        match fault.victim:
            case "everything":
                return [process for processes in everybody.values() for process in processes]
            case "syncer":  # its helpers end by themselves
                return coordinator
            case "syncer+learner":
                return [*coordinator, *learner]
            case "learner":
                return learner
            case "rank":
                found = learner[:1]
                if learner and is_launcher(learner[0].cmdline()):
                    found = [one for one in learner if one.ppid() == learner[0].pid and not _helper(one)]
            case "shard":
                found = [one for one in syncer if _is_shard(one)]
            case helper:
                found = [one for one in (*learner, *syncer) if _helper(one) == helper]
        return random.Random(fault.at_seconds).sample(found, min(len(found), 1))


def _is_shard(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess):  # a process that has just exited must not spare the others
        return "--shard-dir" in process.cmdline()
    return False


def _helper(process: psutil.Process) -> str:
    """Which process of a link it is: courier, gateway, door; empty if it is none."""
    try:
        name = process.name()
    except psutil.NoSuchProcess:
        return ""
    return name.removeprefix(_HELPERS) if name.startswith(_HELPERS) else ""
