"""A helper for running `hf-diloco launch` and inspecting its processes."""

import sys
from pathlib import Path
from typing import Any

import psutil
from support.children import DEADLINE_SECONDS, Process, running_children, wait_until

from hf_diloco.processes.target import RUNNER
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.tape import read_tape

TRAIN = Path(__file__).parent / "launched.py"


class Launch(Process):
    """A running `hf-diloco launch` command. With a ``prefix`` or without ``forks``, it starts new interpreters."""

    def __init__(
        self,
        path: Path,
        *words: object,
        options: tuple[object, ...] = (),
        prefix: tuple[str, ...] = (),
        terminal: int | None = None,
        forks: bool = True,
        **environment: str,
    ) -> None:
        self.path, self.directory = path, RunDirectory(path / "run", create=True)
        command = [*prefix, sys.executable, "-m", "hf_diloco.cli.main", "launch", "--num-learners", "2"]
        command += ["--run-dir", self.directory.path, "--num-fragments", "4", "--sync-every", "4"]
        command += ["--grace-seconds", 120, *options, TRAIN, *words]  # draining is slow on a busy machine
        self.output = path / "output.txt"
        self.output.unlink(missing_ok=True)  # left by the previous launch
        super().__init__(
            command, self.output, environment, directory=path, stdin=terminal, session=terminal is not None, forks=forks
        )

    def trainers(self) -> list[psutil.Process]:
        """Return the training processes started by `accelerate launch`, excluding standby processes."""
        found = []
        for process in running_children():
            try:
                is_training = RUNNER in process.cmdline()[2:4] or process.name() == "hfd-learner"
            except psutil.Error:
                continue
            found += [process] if is_training else []
        return found

    def trainer(self, learner_id: int, rank: int = 0) -> psutil.Process:
        wanted = (str(learner_id), str(rank))
        environments = ((item, item.environ()) for item in self.trainers())
        return next(item for item, env in environments if (env["HF_DILOCO_LEARNER_ID"], env.get("RANK", "0")) == wanted)

    def joins(self, learner_id: int) -> list[str]:
        """Return the incarnation (unique id of the learner process) from each of the learner's join events."""
        lines = [line for line in read_tape(self.directory.tape) if line["kind"] == "join"]
        return [line["incarnation"] for line in lines if line["learner_id"] == learner_id]

    def merged(self) -> list[str]:
        """Return the ids of all merged updates. Each id includes the id of the learner process that sent the update."""
        rounds = [line for line in read_tape(self.directory.tape) if line["kind"] == "round"]
        return [item["update_id"] for line in rounds for item in line["participants"]]

    def leaves(self) -> list[dict[str, Any]]:
        return [line for line in read_tape(self.directory.tape) if line["kind"] == "leave"]

    def accounts(self) -> list[dict[str, Any]]:
        """Return the entries of both learners from the run's status file."""
        accounts = self.directory.read_status()["learners"]
        assert [account["learner_id"] for account in accounts] == [0, 1]
        return accounts

    def assert_drained_and_saved(self) -> None:
        """Check that both learners left the run, saved a checkpoint and exited cleanly, and that the run stopped."""
        for learner_id in (0, 1):
            assert f"Learner {learner_id} exited (exit code 0)." in self.output.read_text(), self.text()
            (checkpoint,) = (self.path / "out" / f"learner-{learner_id}").glob("checkpoint-*")
            assert (checkpoint / "optimizer.pt").exists()
        leaves = self.leaves()
        assert sorted(line["learner_id"] for line in leaves) == [0, 1]
        assert all("told to stop" in line["reason"] and not line["for_good"] for line in leaves)
        for account in self.accounts():
            assert account["tokens_merged"] + account["tokens_overwritten"] == account["tokens_trained"] > 0
        assert "The run stopped early" in self.output.read_text()
        assert (self.directory.model / "model.safetensors").exists(), self.text()

    def until_training(self, num_learners: int = 2, seconds: float = DEADLINE_SECONDS, *, num_merges: int = 1) -> None:
        """Wait until learners train. Pass ``num_merges=0`` if a gate could hold them before the first merge."""

        def training() -> bool:
            assert self.running(), self.text()
            status = self.directory.read_status()
            states = [learner["state"] for learner in status.get("learners", [])]
            return states.count("training") == num_learners and (status.get("merges") or 0) >= num_merges

        wait_until(training, "training", seconds)

    def tail(self, size: int = 4000) -> str:
        return self.text()

    def text(self) -> str:
        return "\n".join(f"--- {log.name}\n{log.read_text(errors='replace')[-3000:]}" for log in self.logs())

    def logs(self) -> list[Path]:
        """Return the paths of the launcher's output file and of all log files."""
        return [self.output, *sorted(self.directory.logs.iterdir())]

    def assert_nothing_left(self, seconds: float = 10.0) -> None:
        wait_until(lambda: not running_children(), "the end of all processes", seconds)
