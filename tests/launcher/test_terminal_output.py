"""Tests for what a piped `hf-diloco launch` prints during a long run, using fake processes and a fake clock."""

import io
import time
from unittest.mock import Mock

import pytest
from rich.console import Console

from hf_diloco.data.leases.coverage import Coverage
from hf_diloco.launcher import local, supervisor
from hf_diloco.launcher.commands import plan_launchers
from hf_diloco.processes.lifecycle import Failure
from hf_diloco.processes.save_markers import SaveMarkers
from hf_diloco.storage import events
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.status_file import LearnerStatus, Status
from hf_diloco.storage.tape import Tape
from hf_diloco.syncer.monitoring.display import Display

pytestmark = pytest.mark.fast

DAY = 86_400


class World:
    """A run that takes one step per second. Learner 1 is killed at `killed_at`."""

    def __init__(self, seconds, num_learners, *, killed_at=None, eval_every=None, local_saves=()):
        self.now, self.seconds, self.num_learners = 0, seconds, num_learners
        self.killed_at, self.eval_every, self.local_saves = killed_at, eval_every, local_saves

    def exit_code(self, learner_id):
        if learner_id == 1 and self.killed_at and self.now >= self.killed_at:
            return 137
        return 0 if self.now >= self.seconds else None

    def process(self, name, learner_id=None):
        process = Mock(log="log", grace_seconds=1, failure=Failure, local_saves=lambda: self.local_saves)
        process.tail.return_value.lines = []
        process.name, process.poll = name, lambda: self.exit_code(learner_id)
        return process

    def status(self):
        step = min(self.now, self.seconds)
        states = {None: "training", 0: "left", 137: "absent"}
        learners = [
            LearnerStatus(
                learner_id=index, state=states[self.exit_code(index)], global_step=step, loss=2 + 1 / (1 + step),
                tokens_trained=500_000 * step, tokens_merged=500_000 * step, tokens_per_second=500_000.0 + step % 7,
                updates_late=step // 1000,
            )
            for index in range(self.num_learners if step else 0)
        ]  # fmt: skip
        evaluated_at = self.eval_every and step - step % self.eval_every
        evaluation = (evaluated_at, 3 - evaluated_at / DAY) if evaluated_at else None
        return Status(
            state="finished" if step == self.seconds else "training" if step else "waiting", address="127.0.0.1:1",
            time=time.perf_counter(), outer_step=step, total_steps=self.seconds if step else None,
            ends_in_seconds=self.seconds - step, merges=step, mean_participants=7.9 if step else None,
            last_participants=list(range(len(learners))), bytes_received=10**8 * step, bytes_sent=10**8 * step,
            eval_every=self.eval_every, eval_loss=evaluation and evaluation[1], best_evaluation=evaluation,
            evaluations=[evaluation] * 30 if evaluation else [], learners=learners,
            coverage=(Coverage(dataset="a", learner_ids=(0, 1), num_trained=1000 * step),) if step else (),
        )  # fmt: skip


@pytest.fixture
def output_of(tmp_path, monkeypatch):
    def run(world):
        def wait(*_):
            world.now += 5 if world.now < 600 else 60

        def start_learner(self, learner_id, *_):
            tape = Tape(self.directory.tape)
            tape.record(events.Join(learner_id=learner_id, incarnation="a"))
            tape.close()
            return world.process(f"Learner {learner_id}", learner_id)

        monkeypatch.chdir(tmp_path)
        monkeypatch.setattr(time, "monotonic", lambda: world.now)
        monkeypatch.setattr(supervisor, "wait_for_exit", wait)
        monkeypatch.setattr(supervisor, "Child", lambda name, *_, **__: world.process(name))
        monkeypatch.setattr(local.LocalRun, "start_learner", start_learner)
        monkeypatch.setattr(RunDirectory, "load_status", lambda _: world.status())
        directory, file = RunDirectory(tmp_path / "run"), io.StringIO()
        directory.model.mkdir()
        launchers = plan_launchers(world.num_learners, [], None, [])
        local.LocalRun(directory, launchers, ["train.py"]).run(Display(Console(file=file)), {})
        return file.getvalue()

    return run


@pytest.mark.parametrize("eval_every", [None, 600])
def test_healthy_day_prints_at_most_500_lines_of_120_columns(output_of, eval_every):
    output = output_of(World(DAY, 16, eval_every=eval_every))
    lines = output.splitlines()
    assert 96 <= output.count("training · step") < len(lines) <= 500, "at least every 15 minutes"
    assert max(map(len, lines)) <= 120
    assert output.count("none yet") == (eval_every is None)
    assert not [text for text in (" -,", "of -", "late", "restart", "failed", "Stopping") if text in output]
    unknown = "Evaluation loss of the saved model: unknown, because it was not measured or not finite"
    unknown += " (2.0000 at step 86,400)"
    assert lines[-7 if eval_every else -6 :] == [
        "The run has finished after 1 day, 0:01:00: step 86,400 of 86,400",
        "Trained on 691,200,000,000 tokens in 86,400,000 examples; last training loss 2.0000",
        *([unknown] if eval_every else []),
        "Merged work of learners 0, 1, 2, 3, 4, 5, 6, 7: 6%, 6%, 6%, 6%, 6%, 6%, 6%, 6%; of 8 more: 50%",
        "Time of the machines: unknown, because no learner's speed was measured",
        "86,400 merges, mean participants 7.90, total traffic 17.3 TB",
        "model: run/model",
    ]


def test_failure_is_shown_promptly_and_in_the_summary(output_of):
    output = output_of(World(7200, 2, killed_at=6000))
    assert "The other learners continue." in output
    assert "training · step 6,000 of 7,200" in output.partition("learner 1: disconnected")[0].splitlines()[-3]
    assert "Learner 1 missed steps, so the run trained on fewer tokens than planned." in output


def test_local_save_is_no_plain_success(output_of):
    assert "local parameters, not the global model, to out/final." in output_of(World(60, 2, local_saves=["out/final"]))


def test_run_fails_if_all_learners_have_missed_their_last_save(output_of, monkeypatch):
    def miss_and_stop(self):
        self.directory.logs.mkdir(exist_ok=True)
        SaveMarkers(self._saved_marker).mark_missed("key", "it saved too early.")
        stop_all(self)

    def record_and_summarize(self, result, seconds):
        results.append(result)
        summarize(self, result, seconds)

    results, stop_all, summarize = [], local.LocalRun.stop_all, local.LocalRun._summarize
    monkeypatch.setattr(local.LocalRun, "stop_all", miss_and_stop)
    monkeypatch.setattr(local.LocalRun, "_summarize", record_and_summarize)
    assert output_of(World(60, 2)).splitlines()[-2] == "The run failed, because it saved too early."
    assert [(result.finished, result.ok) for result in results] == [(True, False)]


@pytest.mark.parametrize("lacks_outputs", [False, True])
def test_run_fails_if_its_backend_cannot_fetch_the_results(output_of, monkeypatch, lacks_outputs):
    def stop_and_fetch(self):
        stop_all(self)
        self.lacks_outputs = lacks_outputs

    results, stop_all = [], local.LocalRun.stop_all
    monkeypatch.setattr(local.LocalRun, "stop_all", stop_and_fetch)
    monkeypatch.setattr(local.LocalRun, "_summarize", lambda self, result, seconds: results.append(result))
    output_of(World(60, 2))
    assert [(result.finished, result.ok) for result in results] == [(True, not lacks_outputs)]
