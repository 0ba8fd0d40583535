"""Injects faults into a running job and reverts them."""

import contextlib
import random
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil

from hf_diloco.processes.tree import is_launcher
from hf_diloco.storage import events
from hf_diloco.tools.chaos.disk import DiskFaults
from hf_diloco.tools.chaos.faults import NETWORK_KINDS, Fault
from hf_diloco.tools.report.fault_labels import display_name

_NETWORK_DELAY_SECONDS = 0.2  # for a relay to apply a network fault, with a margin
_HELPER_PREFIX = "hfd-"  # name prefix of the transport's helper processes


@dataclass
class InjectedFault:
    """A record of an injected fault. Its timestamps use wall-clock time to match the event tape."""

    fault: Fault
    began_at: float
    ended_at: float | None = None
    hit: list[psutil.Process] = field(default_factory=list)

    def to_dict(self) -> dict[str, Any]:
        """Serialize the fault as an entry for ``faults.jsonl``."""
        learner_id = self.fault.learner_id if self.fault.affects_one_learner else None
        lasted_seconds = (self.ended_at or self.began_at) - self.began_at
        return events.to_line(
            events.Fault(
                time=self.began_at,
                learner_id=learner_id,
                fault=str(self.fault),
                lasted_seconds=lasted_seconds,
                drawn=self.fault.learner_id,
            )
        )


class FaultInjector:
    """Injects faults into a running job according to a schedule. Several faults may be active at the same time.

    Args:
        faults: The faults to inject, sorted by start time.
        processes: A function that returns the running processes of each learner (oldest first), keyed by learner id.
            The syncer's processes are listed under the key `None`.
        networks: The directory in which the current network fault of learner N is written to the file ``learner-N``.
        log: A function that is called with a log message for each fault.
        disk: The disk fault injector, which is required for the ``disk_full`` and ``broken_checkpoint`` faults.
    """

    def __init__(
        self,
        faults: Sequence[Fault],
        processes: Callable[[], Mapping[int | None, list[psutil.Process]]],
        networks: Path,
        log: Callable[[str], None] = lambda _text: None,
        disk: DiskFaults | None = None,
    ) -> None:
        self.injected: list[InjectedFault] = []
        self._began_at = 0.0
        self._disk = disk
        self._faults = deque(faults)
        self._processes = processes
        self._networks = networks
        self._log = log

    def poll(self) -> None:
        """Inject due faults and revert expired ones. Scheduled times are relative to the first call."""
        now = time.time()
        self._began_at = self._began_at or now
        for one in self._active():
            if now >= one.began_at + one.fault.seconds:
                self.revert(one)
        while self._faults and now >= self._began_at + self._faults[0].at_seconds:
            self.inject(self._faults.popleft())

    def end(self) -> None:
        """Cancel pending faults and revert active faults."""
        self._faults.clear()
        for one in self._active():
            self.revert(one)

    def _active(self) -> list[InjectedFault]:
        return [one for one in self.injected if one.ended_at is None]

    def inject(self, fault: Fault) -> InjectedFault:
        """Inject a fault now."""
        one = InjectedFault(fault, time.time())
        self.injected.append(one)
        self._update_network(fault.learner_id)
        if fault.kind == "late":  # this learner must not see the syncer die
            time.sleep(_NETWORK_DELAY_SECONDS)
        with contextlib.suppress(psutil.NoSuchProcess):  # it has just exited
            one.hit = self._targets(fault)
        duration = f" for {fault.seconds:.0f} s" if fault.kind in ("stop", "disk_full", *NETWORK_KINDS) else ""
        self._log(f"Fault: {display_name(str(fault))}{duration}")
        for process in one.hit:
            with contextlib.suppress(psutil.NoSuchProcess):
                self._apply(process, fault)
        return one

    def _apply(self, process: psutil.Process, fault: Fault) -> None:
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
                    self._log("No checkpoint was corrupted, because the syncer has no other to fall back to.")
            case _:
                process.kill()

    def revert(self, one: InjectedFault) -> None:
        """Undo an injected fault by resuming suspended processes and restoring the network and the disk."""
        one.ended_at = time.time()
        self._update_network(one.fault.learner_id)
        if self._disk is not None and all(other.fault.kind != "disk_full" for other in self._active()):
            self._disk.free()
        still_stopped = [process for other in self._active() if other.fault.kind == "stop" for process in other.hit]
        for process in one.hit:
            if one.fault.kind == "stop" and process not in still_stopped:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.resume()

    def _update_network(self, learner_id: int) -> None:
        """Write the learner's most recent active network fault to the file that its network relay reads."""
        kinds = [one.fault.kind for one in self._active() if one.fault.learner_id == learner_id]
        active = ["", *(kind.replace("late", "cut") for kind in kinds if kind in NETWORK_KINDS)]
        (self._networks / f"learner-{learner_id}").write_text(active[-1])

    def _targets(self, fault: Fault) -> list[psutil.Process]:
        running = self._processes()
        learner = running.get(fault.learner_id, [])
        syncer = running.get(None, [])
        # While the coordinator is down, the first process belongs to a shard.
        coordinator = [one for one in syncer[:1] if not _is_shard(one) and not _helper_role(one)]
        if fault.kind in NETWORK_KINDS:
            return coordinator if fault.kind == "late" else []
        match fault.target:
            case "everything":
                return [process for processes in running.values() for process in processes]
            case "syncer":  # its helpers exit on their own
                return coordinator
            case "syncer+learner":
                return [*coordinator, *learner]
            case "learner":
                return learner
            case "rank":
                found = learner[:1]
                if learner and is_launcher(learner[0].cmdline()):
                    found = [one for one in learner if one.ppid() == learner[0].pid and not _helper_role(one)]
            case "shard":
                found = [one for one in syncer if _is_shard(one)]
            case helper:
                found = [one for one in (*learner, *syncer) if _helper_role(one) == helper]
        return random.Random(fault.at_seconds).sample(found, min(len(found), 1))


def _is_shard(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess):  # an exited process must not abort the search
        return "--shard-dir" in process.cmdline()
    return False


def _helper_role(process: psutil.Process) -> str:
    """Return the role of a transport helper process, or an empty string for any other process."""
    try:
        name = process.name()
    except psutil.NoSuchProcess:
        return ""
    return name.removeprefix(_HELPER_PREFIX) if name.startswith(_HELPER_PREFIX) else ""
