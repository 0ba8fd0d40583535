"""Runs far_end.py in a separate process."""

import contextlib
import json
import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import psutil
from links_world import TOKEN
from support.children import DEADLINE_SECONDS, Process, wait_until
from support.preloaded import uses_rpc


class FarEnd(Process):
    """Runs far_end.py, which writes JSON lines to ``log``. ``fds`` are passed as descriptors 3 and up."""

    def __init__(self, log: Path, *arguments: object, fds: Sequence[int] = ()) -> None:
        here, self._stdin = os.pipe()  # closing it ends the trainer's fork
        command = [sys.executable, Path(__file__).with_name("far_end.py"), *arguments]
        role = {"syncer": "gateway", "trainer": "courier"}.get(str(arguments[0])) if uses_rpc() else None
        super().__init__(command, log, {"TEST_TOKEN": TOKEN}, stdin=here, rpc_role=role, fds=fds)
        os.close(here)
        self._said = log.open(encoding="utf-8")

    def hear(self, wanted: Callable[[dict[str, Any]], bool] | str) -> dict[str, Any]:
        """Wait for the next matching JSON line and return it."""

        def heard() -> dict[str, Any] | None:
            while line := self._said.readline():
                if not line.endswith("\n"):
                    self._said.seek(self._said.tell() - len(line))  # the line is incomplete
                    return None
                said = json.loads(line) if line.startswith("{") else {}
                if wanted in said if isinstance(wanted, str) else wanted(said):
                    return said
            return None

        return wait_until(heard, f"{wanted} from {self.log.name}")

    def end(self, then: Callable[[], object] = lambda: None) -> None:
        """Kill the process, call ``then``, and wait for all of its descendants to exit.

        ``then`` is called while any child forked by the process is still alive.
        """
        family = psutil.Process(self.pid).children(recursive=True)
        ours = [process for process in family if "hf_diloco" in _command_of(process)]
        self.kill()
        then()
        _, alive = psutil.wait_procs(ours, timeout=10)
        os.close(self._stdin)
        self._said.close()
        psutil.wait_procs(family, timeout=DEADLINE_SECONDS)
        assert not alive, f"outlived their parent by 10 s: {alive}"


def _command_of(process: psutil.Process) -> str:
    with contextlib.suppress(psutil.NoSuchProcess):  # it has just exited
        return " ".join(process.cmdline())
    return ""
