"""Tests for replaying a real run in which one learner is killed and another joins late."""

import sys

import pytest
from launches import TRAIN
from safetensors.torch import load_file
from support.children import Process, wait_until

pytestmark = [pytest.mark.distributed, pytest.mark.long]

WORDS = ["--steps", 100]


def test_replay_is_bitwise_identical(launch, tmp_path):
    late, first, second = (tmp_path / f"gate-{name}" for name in ("1-join", "0-40", "1-10"))
    for gate in (late, first, second):
        gate.touch()
    run = launch(*WORDS, options=("--restart", "--expected-learners", 1, "--sync-every", 32))
    run.until_training(1, num_merges=0)
    late.unlink()
    wait_until(lambda: run.joins(1), "the late learner")
    run.trainer(0).kill()  # it is blocked by its gate file, or has not reached it yet
    first.unlink()
    wait_until(lambda: len({*run.joins(0)}) == 2, "the return of the other one")
    second.unlink()
    assert run.wait() == 0, run.text()

    again = tmp_path / "again"
    again.mkdir()  # the script writes to its working directory, which has no gate files
    command = [sys.executable, "-m", "hf_diloco.cli.main", "replay", tmp_path / "run", "--run-dir", "run", "--", TRAIN]
    process = Process([*command, *WORDS], again / "output.txt", directory=again, forks=True)
    assert process.wait() == 0, process.tail()
    assert "are bitwise identical" in process.tail()
    expected, found = (load_file(path / "run" / "model" / "model.safetensors") for path in (tmp_path, again))
    assert expected.keys() == found.keys()
    assert all(expected[name].equal(found[name]) for name in expected)

    command[command.index("--run-dir") + 1] = tmp_path / "run"  # the replay would replace this run's model
    process = Process([*command, *WORDS], again / "refused.txt", directory=again)
    assert process.wait() == 2
    assert "choose another --run-dir" in process.tail()
