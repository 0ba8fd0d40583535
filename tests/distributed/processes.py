"""Helpers for running syncers and learners as subprocesses in tests."""

import json
import signal
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from support.children import Process, wait_until

from hf_diloco.storage.tape import read_tape

SCRIPT = Path(__file__).parent / "train_tiny.py"
SYNCER = ("-m", "hf_diloco.cli.main")
TWO_RANKS = (sys.executable, Path(__file__).with_name("ranks.py"), 2)  # launchers of learners with two processes
TORCHRUN = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc_per_node", 2)


class Run:
    """A syncer process and its learner processes, which write their files to ``path``."""

    def __init__(self, path: Path, *, script: Path = SCRIPT, syncer: Sequence[str] = SYNCER, **settings: Any) -> None:
        self.path, self._script = path, script
        self.directory = path / "run"
        # Unless a test states a recipe, each learner adds its whole batch.
        self._variables = {} if "recipe_learners" in settings else {"HF_DILOCO_DIVIDE_BATCH": "off"}
        settings = {"recipe_learners": settings.get("expected_learners", 1), **settings}
        flags = [text for name, value in settings.items() for text in (f"--{name.replace('_', '-')}", str(value))]
        command = [sys.executable, *syncer, "syncer", "--listen", "127.0.0.1:0"]
        path.mkdir(parents=True, exist_ok=True)
        self._syncer_command = [*command, "--run-dir", str(self.directory), *flags]
        self.learners: dict[int, Process] = {}
        self._all: list[Process] = []
        self.start_syncer()

    def start_syncer(self, *flags: str) -> None:
        """Start the syncer, or restart it after it has exited."""
        self.syncer = Process([*self._syncer_command, *flags], self.path / "syncer.log", rpc_role="gateway")
        self._all.append(self.syncer)

    def status(self) -> dict[str, Any]:
        path = self.directory / "status.json"
        assert self.syncer.running() or path.exists(), f"the syncer ended:\n{self.syncer.tail()}"
        return json.loads(path.read_text()) if path.exists() else {}

    def accounts(self) -> dict[int, dict[str, Any]]:
        """Return the entry of each started learner from the syncer's status file."""
        rows = {row["learner_id"]: row for row in self.status()["learners"]}
        assert rows.keys() == self.learners.keys()
        return rows

    def tape(self) -> list[dict[str, Any]]:
        path = self.directory / "tape.jsonl"
        return read_tape(path) if path.exists() else []

    def rounds(self) -> list[dict[str, Any]]:
        return [line for line in self.tape() if line["kind"] == "round"]

    def learner_environment(self, learner_id: int, token: str | None = None) -> dict[str, str]:
        """Return the environment variables for a learner of this run."""
        return {
            "HF_DILOCO_SYNCER": wait_until(lambda: self.status().get("address"), "the syncer's address"),
            "HF_DILOCO_LEARNER_ID": str(learner_id),
            "HF_DILOCO_TOKEN_FILE": token or str(self.directory / "token"),
            **self._variables,
        }

    def start_learner(
        self,
        learner_id: int,
        token: str | None = None,
        *,
        name: str = "",
        launcher: Sequence[object] = (),
        **options: Any,
    ) -> Process:
        environment = self.learner_environment(learner_id, token) | {"HF_DILOCO_OWN_DATA": "1"}
        options = {"data_seed": learner_id, **options}
        name = name or f"learner-{learner_id}"
        learner = start_script(self.path, name, environment, script=self._script, launcher=launcher, **options)
        self.learners[learner_id] = learner
        self._all.append(learner)
        return learner

    def result(self, learner_id: int) -> dict[str, Any]:
        return json.loads((self.path / f"learner-{learner_id}.json").read_text())

    def wait_for_rounds(self, count: int, where: Callable[[dict[str, Any]], bool], what: str, since: int = 0) -> None:
        """Wait until ``count`` rounds on the event tape satisfy ``where``, skipping the first ``since`` rounds."""
        wait_until(lambda: self.alive() and sum(map(where, self.rounds()[since:])) >= count, what)

    def alive(self) -> bool:
        """Return True if no process has failed; otherwise fail the test with that process's output."""
        for process in (self.syncer, *self.learners.values()):
            if not process.running() and process.wait() not in (0, -signal.SIGKILL):
                raise AssertionError(f"{process.log.name} failed:\n{process.tail()}")
        return True

    def end(self) -> None:
        """Kill the remaining syncer and learner processes. Their child processes are expected to exit on their own."""
        for process in self._all:
            process.kill()


def start_script(
    path: Path,
    name: str,
    environment: dict[str, str],
    *,
    script: Path = SCRIPT,
    launcher: Sequence[object] = (),
    **options: Any,
) -> Process:
    """Start ``script`` with ``--result`` set to ``<path>/<name>.json``, optionally through a launcher."""
    path.mkdir(parents=True, exist_ok=True)
    flags = [text for key, value in options.items() for text in (f"--{key}", str(value))]
    command = [*(launcher or [sys.executable]), str(script), "--output_dir", str(path / "out")]
    rpc_role = None if launcher else "courier"
    command += ["--result", str(path / f"{name}.json"), *flags]
    return Process(command, path / f"{name}.log", environment, rpc_role=rpc_role, forks=launcher == TORCHRUN)
