"""Tests for graceful shutdown when any process of a learner receives SIGTERM.

The learner must send its remaining updates, leave the run, save a checkpoint and exit with code 0 without leaks.
"""

import json
import os
import shutil
import signal
import sys
from pathlib import Path
from typing import Any

import psutil
import pytest
from processes import Run
from support.children import DEADLINE_SECONDS, Process, running_children, wait_until

pytestmark = pytest.mark.distributed

SCRIPT = Path(__file__).parents[1] / "train_preempted.py"
PYTHON = [sys.executable]
ACCELERATE = [sys.executable, "-m", "accelerate.commands.launch", "--quiet", "--num_processes", "1"]
ACCELERATE += ["--num_machines", "1", "--mixed_precision", "no", "--dynamo_backend", "no", "--cpu"]
GUARD = [sys.executable, "-m", "hf_diloco.cli.main", "guard"]
CONTAINER = ["unshare", "--pid", "--fork", "--mount-proc", "--kill-child"]
# These outlast every wait of a test, so a learner fails it if it waits for a time limit instead of an event.
LONG_SECONDS = 4 * DEADLINE_SECONDS
NOTICE = {"HF_DILOCO_DRAIN_SECONDS": str(LONG_SECONDS), "HF_DILOCO_SHUTDOWN_SECONDS": str(3 * LONG_SECONDS)}
SETTINGS = {"num_fragments": 4, "sync_every": 4}

needs_namespaces = pytest.mark.skipif(
    os.geteuid() != 0 or shutil.which("unshare") is None, reason="only root may make a pid namespace"
)


class Preempted:
    """A learner that runs in its own process group, so that tests can send it signals."""

    def __init__(self, run: Run, prefix: list[str] = PYTHON, learner_id: int = 0, **options: Any) -> None:
        self.run, self.learner_id = run, learner_id
        flags = [text for name, value in options.items() for text in (f"--{name}", str(value))]
        command = [*prefix, str(SCRIPT), "--output_dir", str(run.path / "out"), *flags]
        environment = {**run.learner_environment(learner_id), **NOTICE, "PYTHONUNBUFFERED": "1"}
        log, rpc_role = run.path / f"learner-{learner_id}.log", "courier" if prefix == PYTHON else None
        self.process = Process(command, log, environment, session=True, rpc_role=rpc_role)
        run._all.append(self.process)

    def until_merged(self, rounds: int = 6) -> None:
        def merged() -> bool:
            assert self.process.running(), self.process.tail()
            participants = [[item["learner_id"] for item in line["participants"]] for line in self.run.rounds()]
            return sum(self.learner_id in learner_ids for learner_ids in participants) >= rounds

        wait_until(merged, f"merges of learner {self.learner_id}")

    def trainer(self) -> psutil.Process:
        """Find the training process in the learner's process tree. This also works if it runs in a container."""
        for process in (psutil.Process(self.process.pid), *psutil.Process(self.process.pid).children(recursive=True)):
            if process.cmdline()[1:2] in ([str(SCRIPT)], ["-u"]) and "launch" not in process.cmdline():
                return process
        raise AssertionError(f"no learner is training:\n{self.process.tail()}")

    def check_end(self) -> None:
        """Check that the learner left, saved a checkpoint, skipped the rest of the script and leaked nothing."""
        self.check_nothing_left()
        text = self.process.tail(20000)
        assert "the script goes on" not in text, text
        assert "on_train_end of a later callback" in text, text
        assert [(line["for_good"], line["preempted"]) for line in self.leaves()] == [(False, True)], self.leaves()
        assert "told to stop" in self.leaves()[0]["reason"]
        account = self.account()
        assert account["tokens_merged"] + account["tokens_overwritten"] == account["tokens_trained"] > 0
        self.check_checkpoint()

    def leaves(self) -> list[dict[str, Any]]:
        def found() -> list[dict[str, Any]]:
            lines = [line for line in self.run.tape() if line["kind"] == "leave"]
            return [line for line in lines if line["learner_id"] == self.learner_id]

        return wait_until(found, "the leave on the tape")

    def account(self) -> dict[str, Any]:
        """Return the learner's status after it has disconnected."""

        def away() -> dict[str, Any] | None:
            rows = {row["learner_id"]: row for row in self.run.status().get("learners", [])}
            row = rows.get(self.learner_id)  # the status can be older than the learner's join
            return row if row and row["state"] == "absent" else None

        return wait_until(away, "the learner to be away")

    def check_checkpoint(self) -> None:
        (checkpoint,) = self.checkpoints()
        names = {path.name for path in checkpoint.iterdir()}
        assert {"model.safetensors", "optimizer.pt", "scheduler.pt", "rng_state.pth", "trainer_state.json"} <= names
        state = json.loads((checkpoint / "trainer_state.json").read_text())
        assert checkpoint.name == f"checkpoint-{state['global_step']}"

    def checkpoints(self) -> list[Path]:
        return list((self.run.path / "out" / f"learner-{self.learner_id}").glob("checkpoint-*"))

    def check_nothing_left(self) -> None:
        def left() -> list[str]:
            return [what for who, what in running_children().items() if session_of(who) == self.process.pid]

        wait_until(lambda: not left(), f"the end of {left()}")


def session_of(process: psutil.Process) -> int | None:
    try:
        return os.getsid(process.pid)
    except ProcessLookupError:
        return None


@pytest.mark.long
def test_sigterm_to_any_process_exits_cleanly(start_run: Any) -> None:
    """Send SIGTERM to the training process, and to a process group with DataLoader workers.

    Each signal targets a different learner, while the other keeps training. The second learner is
    bottlenecked on data loading, so its workers must stay alive until it exits.
    """
    run = start_run(expected_learners=2, **SETTINGS)
    alone = Preempted(run)
    loading = Preempted(run, learner_id=1, num_workers=2, row_seconds=0.02, step_seconds=0)
    for learner in (alone, loading):
        learner.until_merged()

    alone.process.signal(signal.SIGTERM)
    assert alone.process.wait() == 0, alone.process.tail()
    alone.check_end()

    workers = [child for child in loading.trainer().children() if str(SCRIPT) in child.cmdline()]
    assert len(workers) == 2
    os.killpg(loading.process.pid, signal.SIGTERM)
    assert loading.process.wait() == 0, loading.process.tail()
    loading.check_end()


@pytest.mark.long
def test_learner_exits_cleanly_if_launcher_is_killed(start_run: Any) -> None:
    learner = Preempted(start_run(**SETTINGS), ACCELERATE)
    learner.until_merged()
    learner.process.kill()
    learner.check_end()


@pytest.mark.long
def test_sigterm_during_evaluation_exits_cleanly(start_run: Any) -> None:
    learner = Preempted(start_run(**SETTINGS), eval_every=20, eval_seconds=1, num_workers=1)
    wait_until(lambda: "evaluating" in learner.process.tail(), "the evaluation")  # whose 500 s outlast a wait
    os.killpg(learner.process.pid, signal.SIGTERM)
    assert learner.process.wait() == 0, learner.process.tail()
    learner.check_end()


@pytest.mark.long
def test_sigterm_before_start_exits_without_checkpoint(start_run: Any) -> None:
    run = start_run(expected_learners=2, **SETTINGS)
    learner = Preempted(run)
    wait_until(lambda: any(line["kind"] == "values" for line in run.tape()), "the learner's values")
    learner.process.signal(signal.SIGTERM)
    assert learner.process.wait() == 0, learner.process.tail()
    assert not learner.checkpoints()
    assert [line["for_good"] for line in learner.leaves()] == [False]
    learner.check_nothing_left()


@pytest.mark.long
def test_sigterm_interrupts_wait_for_final_merge(start_run: Any) -> None:
    """Send SIGTERM to a learner that has finished training and is waiting for a much slower learner."""
    run = start_run(expected_learners=2, total_steps=200, finish_wait_seconds=600, **SETTINGS)
    learner = Preempted(run, max_steps=200, step_seconds=0.01)
    # The run would end with this learner's next step, so that step must outlast the test.
    other = Preempted(run, learner_id=1, max_steps=200, step_seconds=600)

    def waits() -> bool:
        assert learner.process.running(), learner.process.tail()
        return any(row["state"] == "finished" for row in run.status().get("learners", []))

    wait_until(waits, "the learner to be done")
    learner.process.signal(signal.SIGTERM)
    assert learner.process.wait() == 0, learner.process.tail()
    learner.check_end()
    assert other.process.running()


@pytest.mark.long
def test_second_sigterm_exits_immediately(start_run: Any) -> None:
    """The first step outlasts the test, so the second signal arrives before the graceful shutdown can begin."""
    learner = Preempted(start_run(**SETTINGS), step_seconds=LONG_SECONDS)
    wait_until(lambda: "first step" in learner.process.tail(), "the first step")
    learner.process.signal(signal.SIGTERM)
    with pytest.raises(AssertionError, match="did not end"):
        learner.process.wait(4)  # longer than the interval in which repeated signals count as one
    learner.process.signal(signal.SIGTERM)
    assert learner.process.wait() == -signal.SIGTERM
    learner.check_nothing_left()


@pytest.mark.long
def test_ctrl_c_raises_keyboard_interrupt(start_run: Any) -> None:
    learner = Preempted(start_run(**SETTINGS), num_workers=1)
    learner.until_merged()
    os.killpg(learner.process.pid, signal.SIGINT)
    assert learner.process.wait() not in (0, None)
    assert "KeyboardInterrupt" in learner.process.tail()
    learner.check_nothing_left()


@pytest.mark.long
@pytest.mark.parametrize("whom", ["guard", "trainer", "group"])
def test_sigterm_with_guard_process_exits_cleanly(start_run: Any, whom: str) -> None:
    learner = Preempted(start_run(**SETTINGS), [*GUARD, *ACCELERATE])
    learner.until_merged()
    guard = psutil.Process(learner.process.pid)
    assert guard.children() == [learner.trainer()], "the script has replaced the launcher"
    if whom == "group":  # as a service manager does
        for process in (guard, *guard.children(recursive=True)):
            process.terminate()
    else:
        (guard if whom == "guard" else learner.trainer()).terminate()
    assert learner.process.wait() == 0, learner.process.tail()
    learner.check_end()


@pytest.mark.long
@needs_namespaces
@pytest.mark.parametrize(
    "prefix", [PYTHON, pytest.param([*GUARD, *ACCELERATE], marks=pytest.mark.extended)], ids=["python", "guard"]
)
def test_sigterm_to_container_init_exits_cleanly(start_run: Any, prefix: list[str]) -> None:
    learner = Preempted(start_run(**SETTINGS), [*CONTAINER, *prefix])
    learner.until_merged()
    (first,) = psutil.Process(learner.process.pid).children()
    first.terminate()
    assert learner.process.wait() == 0, learner.process.tail()
    learner.check_end()
