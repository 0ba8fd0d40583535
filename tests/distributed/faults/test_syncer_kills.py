"""Tests that learners keep training while the syncer is killed at random times and resumed from its run directory."""

import copy
import json
import random
import re
import signal
import time
from dataclasses import dataclass
from typing import Any

import pytest
from processes import Run
from support.children import wait_until

pytestmark = [pytest.mark.distributed, pytest.mark.long]

SETTINGS = {"num_fragments": 6, "sync_every": 6, "wire_format": "bf16", "checkpoint_every_seconds": 3}


Version = tuple[int, int]
Tape = list[dict[str, Any]]


@dataclass
class Log:
    """The merges that a learner applied, in order, according to its log."""

    steps: list[int]  # the learner's step at each merge
    versions: list[tuple[int, Version]]  # fragment index and version


def log_of(run: Run, learner_id: int) -> Log:
    def complete_log() -> tuple[list[Any], ...] | None:
        """Return the two lines of each merge, or None while a running learner has logged only the first."""
        text = (run.path / f"learner-{learner_id}.debug").read_text()
        steps = re.findall(r"step (\d+)\] rank 0 applied fragment (\d+) of outer step (\d+)", text)
        held = re.findall(r"holds version \((\d+), (\d+)\) of fragment (\d+)( as its anchor only)?", text)
        # A learner that has diverged during an outage takes some versions without changing its model.
        written = [(index, step) for _, step, index, anchor_only in held if not anchor_only]
        return (steps, held, written) if len(steps) == len(written) else None

    steps, held, written = wait_until(complete_log, "a version for each applied fragment")
    assert [(index, outer_step) for _, index, outer_step in steps] == written
    assert len({index for index, _ in written}) == SETTINGS["num_fragments"]
    versions = [(int(index), (int(incarnation), int(step))) for incarnation, step, index, _ in held]
    return Log([int(step) for step, _, _ in steps], versions)


def kill_and_restart(run: Run) -> None:
    """Kill the syncer, start a new one and wait for its first merge. links/test_backoff.py bounds the delay."""
    run.syncer.kill()
    count = len(run.rounds())
    run.start_syncer()
    wait_until(lambda: run.status().get("pid") == run.syncer.pid, "the new syncer to listen")
    wait_until(lambda: len(run.rounds()) > count, "a merge of the new syncer")


def check_kills(run: Run, num_kills: int) -> None:
    """Check that steps and versions never decrease and that no merges are lost across syncer restarts.

    The checks are also run on tampered logs, to verify that they detect violations.
    """
    tape, logs = run.tape(), [log_of(run, learner_id) for learner_id in (0, 1)]
    recovered = [number for number, line in enumerate(tape) if line["kind"] == "recovered"]
    assert len(recovered) >= max(1, num_kills - 1)  # one may have been killed before it had recovered
    check_logs(tape, logs)

    last, other = logs
    backwards = Log(last.steps, last.versions[::-1])
    with pytest.raises(AssertionError, match="version go back"):
        check_logs(tape, [backwards, other])
    with pytest.raises(AssertionError, match="step go back"):
        check_logs(tape, [Log(last.steps[::-1], last.versions), other])
    tampered = copy.deepcopy(tape)
    for fragment in tampered[recovered[0]]["fragments"]:
        fragment["adopted"] = [1, 0]
    with pytest.raises(AssertionError, match="had applied are void"):
        check_logs(tampered, logs)
    merge = next(line for line in tape if line["kind"] == "round")
    again = {**merge, "version": [99, 99]}
    with pytest.raises(AssertionError, match="merged twice"):
        check_logs([*tape, again], logs)


def check_logs(tape: Tape, logs: list[Log]) -> None:
    for log in logs:
        newest: dict[int, Version] = {}
        for index, version in log.versions:
            assert version >= newest.get(index, (0, 0)), "a learner saw a version go back"
            newest[index] = version
        assert log.steps == sorted(log.steps), "a learner saw its step go back"
    check_chain(tape, {held for log in logs for held in log.versions})


def check_chain(tape: Tape, applied: set[tuple[int, Version]]) -> None:
    """Check that applied merges are never discarded, and that no update is merged twice."""
    chains: dict[int, dict[Version, list[str]]] = {}
    void: set[tuple[int, Version]] = set()
    for line in tape:
        if line["kind"] == "round":
            chain = chains.setdefault(line["fragment_index"], {})
            assert tuple(line["version"]) > max(chain, default=(0, 0))
            chain[tuple(line["version"])] = [who["update_id"] for who in line["participants"]]
        elif line["kind"] == "recovered":
            for index, fragment in enumerate(line["fragments"]):
                chain, adopted = chains.setdefault(index, {}), tuple(fragment["adopted"])
                void |= {(index, version) for version in chain if version > adopted}
                chains[index] = {version: ids for version, ids in chain.items() if version <= adopted}
                chains[index][line["incarnation"], adopted[1]] = []
    for chain in chains.values():
        ids = [update_id for merged in chain.values() for update_id in merged]
        assert len(ids) == len(set(ids)), "an update was merged twice"
    lost = sorted(void & applied)
    assert not lost, f"merges that a learner had applied are void: {lost}"


def test_run_survives_five_syncer_kills(start_run: Any) -> None:
    """This test uses real processes. See tests/whole for tests that kill an in-process syncer many more times."""
    run = start_run(expected_learners=2, **SETTINGS)
    for learner_id in (0, 1):
        run.start_learner(learner_id, step_seconds=0.1, max_steps=100_000)
    run.wait_for_rounds(8, lambda line: len(line["participants"]) == 2, "merges of both learners")
    random_ = random.Random(1)
    for _ in range(5):
        run.wait_for_rounds(random_.randrange(1, 20), lambda line: True, "more merges", since=len(run.rounds()))
        time.sleep(random_.uniform(0, 0.1))  # randomizes the time of the kill relative to the merge
        kill_and_restart(run)
    run.syncer.signal(signal.SIGTERM)
    run.syncer.wait()
    assert "Learners that are still running keep training" in run.syncer.tail()
    check_kills(run, 5)


def test_run_finishes_after_learner_and_syncer_die(start_run: Any) -> None:
    run = start_run(expected_learners=3, **SETTINGS)
    for learner_id in (0, 1, 2):
        run.start_learner(learner_id, step_seconds=0.1, max_steps=150)
    run.wait_for_rounds(8, lambda line: len(line["participants"]) == 3, "merges of all learners")
    run.learners.pop(2).kill()
    left = wait_until(lambda: [line for line in run.tape() if line["kind"] == "leave"], "the syncer to notice")
    assert [(line["learner_id"], line["for_good"]) for line in left] == [(2, False)]
    kill_and_restart(run)
    for process in (*run.learners.values(), run.syncer):
        assert process.wait() == 0, process.tail()
    check_kills(run, 1)
    assert run.result(0)["digests"] == run.result(1)["digests"]
    accounts = {row["learner_id"]: row for row in run.status()["learners"]}
    for learner_id in (0, 1):
        assert accounts[learner_id]["tokens_merged"] == accounts[learner_id]["tokens_trained"], accounts[learner_id]
    assert run.status()["recipe_step"] == pytest.approx(150, abs=2), "the others make up for the lost learner"

    # A rollback that a syncer shard refuses leaves the status of its target behind.
    final = run.status()
    abandoned = final | {"state": "waiting", "outer_step": 20, "merges": 3, "learners": [], "coverage": []}
    (run.directory / "status.json").write_text(json.dumps(abandoned))
    run.start_syncer()
    assert run.syncer.wait() == 0, run.syncer.tail()
    for key in ("state", "outer_step", "merges", "coverage"):
        assert run.status()[key] == final[key], key
    assert "has ended; its global model is in" in run.syncer.tail()
