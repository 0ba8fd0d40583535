"""Tests for rolling back, restoring and branching stored runs, with syncers that stop before any learner joins."""

import itertools
import os
import shutil
from dataclasses import replace
from unittest.mock import Mock

import pytest
import torch
from support.faulty_links import FaultyHub
from support.stored_runs import RUNS, contents, unpack

from hf_diloco.cli.commands.syncer import _serve
from hf_diloco.core.settings import config_from_dict
from hf_diloco.storage.rollback import all_checkpoints
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.saved_run import latest_run, run_at_step
from hf_diloco.storage.status_file import write_status
from hf_diloco.storage.tape import Tape, read_events
from hf_diloco.syncer.history.restore import restore_if_empty
from hf_diloco.syncer.history.resumption import Resumption
from hf_diloco.syncer.service import Syncer
from hf_diloco.tools.report.timeline import Timeline

pytestmark = pytest.mark.fast

MERGED_AT_41, MERGED_AT_52 = 2624, 3168  # tokens, as release 0.4.0 printed them


@pytest.fixture(autouse=True)
def no_export(monkeypatch):
    monkeypatch.setattr(Syncer, "_export", lambda _: None)


@pytest.fixture
def run(tmp_path):
    return RunDirectory(unpack("aed0e0f", "rolled-back", tmp_path))


def config_of(run):
    return config_from_dict(run.settings_of_run({"mirror": None, "syncer_shards": 1}))


def start_and_stop(run, **options):
    syncer = Syncer(config_of(run), FaultyHub(), run, **options)
    syncer.stop()
    syncer.run()
    return run.load_status()


def forks(run):
    return [(fork.kind, fork.outer_step) for fork in latest_run(run).facts.ancestry.forks]


@pytest.mark.parametrize(("kind", "step"), [("interrupted", 41), ("finished", 0), ("finished", 129)])
def test_restart_after_a_rollback_does_not_end_the_run(tmp_path, kind, step):
    run = RunDirectory(unpack("aed0e0f", kind, tmp_path))
    for go_back_to in (step, step, None):
        status = start_and_stop(run, go_back_to=go_back_to)
        assert (status.state, status.outer_step, status.syncer_restarts) == ("stopped", step, 0)
    assert forks(run) == [("rollback", step)]


def test_status_and_timeline_count_undone_tokens(run):
    run.last_rollback.unlink()  # it was rolled back to step 41 before
    for step, merged in ((41, MERGED_AT_41), (0, 0)):
        status = start_and_stop(run, go_back_to=step)
        timeline = Timeline().read(read_events(run.tape))
        assert status.tokens == timeline.tokens == (merged, 0, 0, MERGED_AT_52 - merged)
        assert timeline.outer_step == step


def test_rollback_counts_the_merges_from_while_its_checkpoint_was_written(tmp_path):
    run = RunDirectory(unpack("aed0e0f", "interrupted", tmp_path))
    saved, first = latest_run(run), run_at_step(run, 0)
    tape = run.tape.read_bytes()
    began_at = tape.index(b"\n", tape.index(b'"kind": "checkpoint"')) + 1
    data_joins = b"".join(line for line in tape[:began_at].splitlines(True) if b'"data_join"' in line)
    run.tape.write_bytes(tape[:began_at] + data_joins + tape[began_at:])
    replace(saved, facts=replace(first.facts, outer_step=41, tape_bytes=began_at)).commit()
    status = start_and_stop(run, go_back_to=41)
    assert (status.tokens.merged, status.tokens.undone) == (MERGED_AT_41, 0)
    assert status.coverage[0].num_trained == MERGED_AT_41 // 8


def test_rollback_is_atomic_and_happens_once(run, tmp_path, monkeypatch):
    def dying(function, countdown):
        return lambda *args: function(*args) if next(countdown) else pytest.fail("killed")

    steps = set()
    for num_writes in itertools.count():
        copy = RunDirectory(shutil.copytree(run.path, tmp_path / str(num_writes)))
        resumption, tape = Resumption(config_of(copy), copy, 0, skip_data=True), Tape(copy.tape)
        with monkeypatch.context() as patch:
            countdown = itertools.count(num_writes, -1)
            for name in ("fsync", "rename"):
                patch.setattr(os, name, dying(getattr(os, name), countdown))
            try:
                resumption.begin(tape)
                break
            except pytest.fail.Exception:
                steps.add(latest_run(copy).facts.outer_step)
            finally:
                tape.close()
        status = start_and_stop(copy, go_back_to=0, skip_data=True)
        assert (status.tokens_undone, status.coverage[0].num_skipped) == (MERGED_AT_52, MERGED_AT_52 // 8)
        assert list(all_checkpoints(copy)) == [0]
    assert steps == {0, 52}


def test_finished_run_keeps_its_last_step_and_state(tmp_path):
    run = RunDirectory(unpack("aed0e0f", "finished", tmp_path))
    saved = latest_run(run)
    saved.run_spec.config = replace(saved.run_spec.config, total_steps=131)
    replace(saved, facts=replace(saved.facts, global_step=131)).commit()  # the last merge was at step 129
    assert start_and_stop(run).outer_step == 131
    write_status(run.status, {**run.read_status(), "state": "waiting"})
    config = config_of(run)
    assert _serve(Syncer(config, FaultyHub(), run), config, run, Mock(), None, extend=False)
    assert run.load_status().state == "finished"


def test_markers_of_format_3_are_honored(run):
    (run.path / "restored").write_text("2\n")
    (run.path / "pending-rollback").write_text("0\n")
    assert [start_and_stop(run).outer_step for _ in range(2)] == [0, 0]
    assert forks(run) == [("rollback", 41), ("restore", 52), ("rollback", 0)]
    assert latest_run(run).facts.incarnation > 2_000_000


def test_each_restore_numbers_its_syncers_above_those_of_the_lost_host(tmp_path):
    unpack("aed0e0f", "mirror", tmp_path)
    incarnations = []
    for host in ("first", "second"):
        restore_if_empty(run := RunDirectory(tmp_path / host), str(tmp_path / "mirror"))
        for _ in range(2):
            assert start_and_stop(run).tokens == (MERGED_AT_41, 0, 0, 0)
            incarnations.append(latest_run(run).facts.incarnation)
        assert forks(run) == [("restore", 41)]
        assert run.tape.read_text().count("restored from its mirror at step 41") == 1
    assert incarnations == sorted(set(incarnations))


@pytest.mark.parametrize(("release", "kind"), [run for run in RUNS if run[0] in ("b697e99", "aed0e0f")])
def test_branch_continues_a_checkpoint_and_leaves_its_parent_unchanged(hf_diloco, tmp_path, release, kind):
    parent = RunDirectory(unpack(release, kind, tmp_path))
    parent.write_config(replace(config_of(parent), mirror=str(tmp_path / "mirror")))
    parent_id, before, saved = parent.read_or_make_run_id(), contents(parent.path), latest_run(parent)
    step = saved.facts.outer_step
    assert hf_diloco("branch", parent.path, tmp_path / "branch", "--at", step)[0] == 0

    branch = RunDirectory(tmp_path / "branch")
    assert branch.settings_of_run({})["mirror"] is None
    for _ in range(2):
        status = start_and_stop(branch)
        assert (status.state, status.outer_step, status.syncer_restarts) == ("stopped", step, 0)
    assert status.tokens.merged == parent.load_status().tokens.merged
    assert {row.state for row in status.learners} == {"left"}
    assert [one.num_trained for one in status.coverage] == [one.num_trained for one in saved.facts.coverage]
    continued = latest_run(branch)
    torch.testing.assert_close(continued.fragment(1).tensors, saved.fragment(1).tensors, rtol=0, atol=0)
    assert continued.facts.ancestry.last("branch").run_id == parent_id != continued.facts.ancestry.run_id
    timeline = Timeline().read(read_events(branch.tape))
    assert timeline.tokens.merged == status.tokens.merged
    assert not any(incident.is_fault for incident in timeline.incidents)
    assert contents(parent.path) == before


@pytest.mark.parametrize(
    ("source", "target", "step", "message"),
    [
        ("run", "new", 7, "Available steps: 0, 41, 52"),
        ("run", "out", 41, "already exists"),
        ("run", "run/new", 41, "inside the run directory"),
        ("out", "new", 41, "not a run directory"),
    ],
)
def test_refused_branch_writes_nothing(hf_diloco, run, tmp_path, source, target, step, message):
    before = sorted(tmp_path.rglob("*"))
    code, _, error = hf_diloco("branch", tmp_path / source, tmp_path / target, "--at", step)
    assert (code, message in error) == (2, True), error
    assert sorted(tmp_path.rglob("*")) == before


def test_time_without_a_merge_outlasts_a_crash_but_not_a_stop(run):
    write_status(run.status, {"state": "training", "seconds_since_merge": 5000.0})
    assert Syncer(config_of(run), FaultyHub(), run).status()["seconds_since_merge"] >= 5000
    assert start_and_stop(run).seconds_since_merge is None
    assert Syncer(config_of(run), FaultyHub(), run).status()["seconds_since_merge"] < 5000
