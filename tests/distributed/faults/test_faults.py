"""Tests that training continues when learners are suspended, hang or are killed, and that they can rejoin."""

import itertools
import json
import os
import signal
import statistics
from collections.abc import Sequence
from typing import Any

import pytest
import torch
from processes import Run
from support.children import DEADLINE_SECONDS, wait_until

from hf_diloco import last_checkpoint

pytestmark = pytest.mark.distributed

SETTINGS = {"num_fragments": 6, "sync_every": 6}
PACE = {"step_seconds": 0.15, "max_steps": 100_000}  # the tests end them
LINK_TIMEOUT_SECONDS = 4 * DEADLINE_SECONDS  # a run that waits for it fails the test
SLACK_SECONDS = 5.0  # several processes on few cores


def lives(line: dict[str, Any]) -> dict[int, str]:
    """Map each learner in a round to its incarnation, the unique id of the process that sent the update."""
    return {who["learner_id"]: who["update_id"].partition("/")[0] for who in line["participants"]}


def joins(run: Run, learner_id: int) -> list[str]:
    """Return the unique ids of all processes that have joined as this learner, in order."""
    lines = [line for line in run.tape() if line["kind"] == "join" and line["learner_id"] == learner_id]
    return list(dict.fromkeys(line["incarnation"] for line in lines))


def until_merged(run: Run, learner_id: int, num_lives: int = 1, count: int = 3) -> str:
    """Wait until a learner has joined ``num_lives`` times and taken part in ``count`` more rounds.

    Returns the unique id of the learner process that joined.
    """
    life = wait_until(lambda: run.alive() and joins(run, learner_id)[num_lives - 1 :], f"learner {learner_id} to join")
    start = len(run.rounds())
    run.wait_for_rounds(
        count, lambda line: life[0] in lives(line).values(), f"merges of learner {learner_id}", since=start
    )
    return life[0]


def gaps(run: Run, first: float, last: float) -> list[float]:
    """Return the intervals between consecutive merges on the event tape within the given time range."""
    times = [line["seconds"] for line in run.rounds() if first <= line["seconds"] <= last]
    return [later - earlier for earlier, later in itertools.pairwise([first, *times])]


def now(run: Run) -> float:
    return run.tape()[-1]["seconds"]


def kill(run: Run, victim: int) -> None:
    """Kill a learner, and check that the syncer drops it and merges on without waiting for the link timeout."""
    start = len(run.tape())
    run.learners.pop(victim).kill()
    wait_until(
        lambda: any(line["kind"] == "leave" and line["learner_id"] == victim for line in run.tape()[start:]),
        f"the syncer to drop learner {victim}",
    )
    count = len(run.rounds())
    wait_until(lambda: len(run.rounds()) >= count + 10, f"merges without learner {victim}")


def stop_all(run: Run) -> None:
    """Send SIGTERM to the learners, then to the syncer."""
    for learner in run.learners.values():
        learner.signal(signal.SIGTERM)
    for learner in run.learners.values():
        assert learner.wait() == 0, learner.tail()
    run.syncer.signal(signal.SIGTERM)
    run.syncer.wait()


def test_learner_recovers_from_suspend_and_kill(start_run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Check that a learner recovers after being suspended, and resumes from its checkpoint after being killed.

    Every fragment version that the learner applies must match what the syncer has sent. This test uses int4 because of
    its large rounding error. The other wire formats are covered in tests/whole.
    """
    monkeypatch.setenv("HF_DILOCO_TRANSPORT", os.environ.get("TESTS_TRANSPORT") or "rpc")  # without a fallback
    run = start_run(expected_learners=2, wire_format="int4", link_timeout_seconds=LINK_TIMEOUT_SECONDS, **SETTINGS)
    for learner_id in (0, 1):
        run.start_learner(learner_id, save_steps=5, **PACE)
    run.wait_for_rounds(12, lambda line: len(line["participants"]) == 2, "merges of both learners")
    run.learners[1].signal(signal.SIGSTOP)
    run.wait_for_rounds(16, lambda line: True, "merges that the stopped learner misses", since=len(run.rounds()))
    run.learners[1].signal(signal.SIGCONT)
    wait_until(lambda: has_missed_a_version(run.tape()), "it to go on from a version after those that it missed")
    until_merged(run, 1)
    assert len(joins(run, 1)) == 1, "it kept its life, and with it its unmerged progress"

    kill(run, victim=1)
    checkpoint = last_checkpoint(str(run.path / "out" / "learner-1"))
    assert checkpoint is not None
    run.start_learner(1, save_steps=5, **PACE)
    newcomer = until_merged(run, 1, num_lives=2)
    began = json.loads((run.path / "learner-1.begin.json").read_text())
    saved = torch.load(f"{checkpoint}/optimizer.pt")["state"]
    assert began["steps"] == sorted({float(entry["step"]) for entry in saved.values()})
    assert began["trainer_step"] >= int(checkpoint.rpartition("-")[2])
    stop_all(run)
    check_healed(run.tape(), newcomer)
    check_digests(run.tape())
    assert not [path.name for path in run.path.glob("learner-*.log") if "wrong digest" in path.read_text()]


def has_missed_a_version(tape: Sequence[dict[str, Any]]) -> bool:
    """Return whether learner 1 skipped a version of a fragment and then applied a later one."""
    made: dict[int, list[list[int]]] = {}
    applied: dict[int, list[list[int]]] = {}
    for line in tape:
        if line["kind"] == "round":
            made.setdefault(line["fragment_index"], []).append(line["version"])
        elif line["kind"] == "applied" and line["learner_id"] == 1:
            applied.setdefault(line["fragment_index"], []).append(line["version"])
    return any(
        version not in taken and min(taken) < version < max(taken)
        for index, taken in applied.items()
        for version in made.get(index, [])
    )


def check_healed(tape: Sequence[dict[str, Any]], life: str) -> None:
    """Check that the given process of learner 1 received all global parameters before its first merge."""
    joined_at = next(number for number, line in enumerate(tape) if line.get("incarnation") == life)
    merged_at = next(
        number for number, line in enumerate(tape) if line["kind"] == "round" and life in lives(line).values()
    )
    applied = [line for line in tape[joined_at:merged_at] if line["kind"] == "applied" and line["learner_id"] == 1]
    assert {line["fragment_index"] for line in applied} == set(range(SETTINGS["num_fragments"]))


def check_digests(tape: Sequence[dict[str, Any]]) -> None:
    """Check the digests that the learners reported after applying each exact version.

    A download during the suspension can make the link look slow. The learner then lags, and gets an approximation
    that it verifies by itself.
    """
    (initial,) = (line["digests"] for line in tape if line["kind"] == "values")
    published = {(index, (1, 0)): digest for index, digest in enumerate(initial)}
    for line in tape:
        if line["kind"] == "round":
            published[line["fragment_index"], tuple(line["version"])] = line["digest"]
    applied = [line for line in tape if line["kind"] == "applied" and line["rounding"] is None]
    for line in applied:
        assert line["digest"] == published[line["fragment_index"], tuple(line["version"])], line
    for learner_id in (0, 1):
        assert len([line for line in applied if line["learner_id"] == learner_id]) >= 16, "it means little otherwise"
    assert not [line for line in tape if line["kind"] == "refusal"]


@pytest.mark.long
def test_run_survives_kill_while_another_learner_joins(start_run: Any) -> None:
    run = start_run(expected_learners=3, link_timeout_seconds=LINK_TIMEOUT_SECONDS, **SETTINGS)
    for learner_id in (0, 1, 2):
        run.start_learner(learner_id, **PACE)
    run.wait_for_rounds(12, lambda line: len(line["participants"]) >= 2, "merges of the learners")
    kill(run, victim=1)
    run.start_learner(1, **PACE)
    wait_until(lambda: len(joins(run, 1)) == 2, "learner 1 to join again")
    kill(run, victim=2)
    run.start_learner(2, **PACE)
    for learner_id in (1, 2):
        until_merged(run, learner_id, num_lives=2)
    stop_all(run)


@pytest.mark.long
def test_stalled_learners_do_not_block_others(start_run: Any) -> None:
    """Check that a stalled learner delays each merge by at most the grace window, and that no tokens are lost.

    One learner is suspended. Another one hangs while staying connected, as it would in a stuck collective or a long
    evaluation. The delays stop once the syncer drops the stalled learner.
    """
    grace = 4.0
    run = start_run(expected_learners=3, max_grace_seconds=grace, **SETTINGS)
    hang = run.path / "hang"
    for learner_id in (0, 1, 2):
        run.start_learner(learner_id, **PACE, **({"hang_while": hang} if learner_id == 2 else {}))
    run.wait_for_rounds(20, lambda line: len(line["participants"]) == 3, "merges of all three learners")

    def state(learner_id: int) -> str:
        return {row["learner_id"]: row["state"] for row in run.status()["learners"]}[learner_id]

    def check(began_at: float, out_at: float, learner_id: int) -> None:
        start = len(run.rounds())
        run.wait_for_rounds(30, lambda line: learner_id not in lives(line), "merges without it", since=start)
        assert max(gaps(run, began_at, out_at), default=0.0) < grace + SLACK_SECONDS
        without = gaps(run, out_at + 1, now(run))
        assert statistics.median(without) < grace / 4, "others wait for it"
        assert max(without) < grace + SLACK_SECONDS

    began_at = now(run)
    run.learners[1].signal(signal.SIGSTOP)
    (out,) = wait_until(lambda: [line for line in run.tape() if line["kind"] == "leave"], "the learner to be out")
    assert out["seconds"] - began_at < 10 + SLACK_SECONDS, "the default time-out of links"
    check(began_at, out["seconds"], 1)
    run.learners[1].signal(signal.SIGCONT)
    until_merged(run, 1)

    began_at = now(run)
    hang.touch()
    wait_until(lambda: state(2) == "idle", "the learner to be idle")
    check(began_at, now(run), 2)
    hang.unlink()
    until_merged(run, 2)

    stop_all(run)
    assert [len(joins(run, learner_id)) for learner_id in (0, 1, 2)] == [1, 1, 1]
    for row in run.accounts().values():
        assert row["tokens_merged"] == row["tokens_trained"], row
        assert row["tokens_overwritten"] == 0
