"""Tests that runs from earlier releases can be opened and resumed, and that newer formats are rejected."""

import errno
import hashlib
import json
import shutil
import sys
from contextlib import closing

import pytest
import torch
from safetensors.torch import load_file
from support.children import Process
from support.stored_runs import ALL_RUNS, FIXTURES, KILLED_RUNS, RELEASES, RUNS, contents, training_script, unpack

from hf_diloco.algorithm.codec import digest
from hf_diloco.errors import DiLoCoError
from hf_diloco.storage import events
from hf_diloco.storage.migrations.checkpoints import migrate_checkpoint
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.run_format import RUN_FORMAT, check_format
from hf_diloco.storage.saved_run import latest_run
from hf_diloco.storage.tape import Tape, read_events
from hf_diloco.syncer.history.restore import restore_if_empty
from hf_diloco.syncer.status.accounting import Account
from hf_diloco.tools.report.page import short

NUM_STEPS = 120
BY_EPOCHS = RELEASES[2:]  # their number of steps depends on the learners' speeds
NUM_STREAM_STEPS = 256
TOKENS_PER_EXAMPLE = 8
NUM_EXAMPLES_PER_INTERVAL = 8 * 4 * 2  # steps, examples and learners
FORMATS = {
    "b697e99": 1,
    "2546aff": 1,
    "58eaa23": 2,
    "e0bdd8e": 2,
    "aed0e0f": 3,
    "b0a7560": 4,
    "ec4ff43": 5,
    "d3ee530": 6,
    "9e787fb": 7,
    "c479295": 8,
    "d243d5c": 9,
    "ea3e16b": 10,
    "28f61b4": 11,
    "e31f70a": 12,
    "15607a8": 13,
    "a60f3a6": 14,
}
MERGE_RULES = dict.fromkeys(RELEASES, "rms") | {"b697e99": "rda-per-tensor", "2546aff": "rda"}
EXPORTS = json.loads((FIXTURES / "exports.json").read_text())
WITHOUT_JOURNAL = "b697e99"
FIRST_FORMAT_WITH_RECIPES = 14  # Since then, the learners divide the batch by default.


def backed_up_files(run):
    """Return the files that an upgrade must back up. It leaves those that a rollback discarded where they are."""
    return {path: content for path, content in contents(run.path).items() if path.parts[0] != run.gone_back.name}


def checksum_of_weights(directory):
    return hashlib.sha256((directory / "model.safetensors").read_bytes()).hexdigest()


def check_planned_examples(status, num_steps, batch_size):
    """Check the length of a run by steps. One that had no recipe keeps the combined batch of its two learners."""
    assert (status.recipe_batch_size, status.recipe_total_steps) == (batch_size, num_steps)
    assert status.recipe_step == pytest.approx(num_steps, abs=2)
    # These steps take milliseconds, so a busy syncer stops the learners late. Forgetting the stored position would
    # add a third.
    assert 0.97 <= status.tokens.merged / (num_steps * batch_size * TOKENS_PER_EXAMPLE) <= 1.15


def resume_case(release, kind):
    """Leave a run to the extended suite if another one of its release covers the same records."""
    wider_kinds = {
        "interrupted": ("killed", "interrupted-sharded"),
        "interrupted-sharded": ("killed", "stream-killed"),
        "stream-interrupted": ("stream-killed", "stream-recipe-interrupted"),
    }
    is_covered = any((release, wider_kind) in ALL_RUNS for wider_kind in wider_kinds.get(kind, ()))
    return pytest.param(release, kind, marks=[pytest.mark.extended] if is_covered else [])


@pytest.mark.fast
def test_old_mirror_is_restored(tmp_path):
    original = latest_run(RunDirectory(unpack("aed0e0f", "interrupted", tmp_path / "original")))
    run = RunDirectory(unpack("aed0e0f", "mirror", tmp_path))
    assert restore_if_empty(run, str(tmp_path / "mirror")) == 41
    restored = latest_run(run)
    torch.testing.assert_close(restored.tensors(), original.tensors(), rtol=0, atol=0)
    assert restored.facts.coverage == original.facts.coverage


@pytest.mark.fast
@pytest.mark.parametrize(("release", "kind"), RUNS)
def test_old_runs_support_status_report_and_export(hf_diloco, tmp_path, release, kind):
    run = unpack(release, kind, tmp_path)
    original, status = contents(run), json.loads((run / "status.json").read_text())

    code, out, _ = hf_diloco("status", run)
    assert code == 0
    position = f"step {status['outer_step']} of {status['total_steps']}"
    if recipe_steps := status.get("recipe_total_steps"):
        position = f"step {status['recipe_step']} of {recipe_steps}"
    assert f"{position} · {status['merges']} merges" in out
    assert f"learner 1: {'finished' if kind == 'finished' else 'disconnected'}," in out

    assert hf_diloco("report", run, "--out", tmp_path / "report.html")[0] == 0
    report = (tmp_path / "report.html").read_text()
    assert "2 learners" in report
    assert f"<b>{short(sum(row['tokens_merged'] for row in status['learners']))}</b><p>tokens merged" in report
    assert f"<b>{short(status['bytes_received'] + status['bytes_sent'])}B</b><p>syncer network traffic" in report

    assert hf_diloco("export", run, tmp_path / "exported")[0] == 0
    exported, stored = (load_file(path / "model.safetensors") for path in (tmp_path / "exported", run / "model"))
    torch.testing.assert_close(exported, stored, rtol=0, atol=0)
    assert checksum_of_weights(tmp_path / "exported") == EXPORTS[f"{release}/{kind}"]

    saved = latest_run(RunDirectory(run, create=False))
    assert saved.run_spec.config.merge == MERGE_RULES[release]
    assert saved.fragment(0).digest == digest(saved.fragment(0).tensors["published"])
    merged = {values["learner_id"]: Account(**values).tokens_merged for values in saved.facts.accounts}
    assert merged == {row["learner_id"]: row["tokens_merged"] for row in status["learners"]}
    assert contents(run) == original


@pytest.mark.fast
@pytest.mark.parametrize(("release", "kind"), KILLED_RUNS)
def test_killed_run_exports_the_merges_in_its_journal(hf_diloco, tmp_path, release, kind):
    run = RunDirectory(unpack(release, kind, tmp_path), create=False)
    original, saved = contents(run.path), latest_run(run)
    merges = saved.history(run.tape).merges
    assert len(merges) > 4, "every fragment was merged after the checkpoint"

    assert hf_diloco("status", run.path)[0] == 0
    assert hf_diloco("report", run.path, "--out", tmp_path / "report.html")[0] == 0
    code, out, error = hf_diloco("export", run.path, tmp_path / "exported")
    assert (code, "lacks the last" in error) == ((1, True) if release == WITHOUT_JOURNAL else (0, False))
    assert f"at step {saved.facts.outer_step if release == WITHOUT_JOURNAL else merges[-1].version.outer_step} " in out
    assert checksum_of_weights(tmp_path / "exported") == EXPORTS[f"{release}/{kind}"]
    assert contents(run.path) == original


@pytest.mark.distributed
@pytest.mark.long
@pytest.mark.parametrize(("release", "kind"), [resume_case(*run) for run in ALL_RUNS if run[1] != "finished"])
def test_interrupted_run_resumes(tmp_path, release, kind):
    run = RunDirectory(unpack(release, kind, tmp_path), create=False)
    original = backed_up_files(run)
    before = run.load_status()
    saved = latest_run(run)
    digests = [digest(saved.fragment(index).tensors["published"]) for index in range(4)]
    merges = saved.history(run.tape).merges
    num_lost = len(merges) if release == WITHOUT_JOURNAL else 0
    for merge in merges[num_lost:]:
        digests[merge.fragment_index] = merge.digest
    last_step = max(version.outer_step for version in [*saved.versions, *(one.version for one in merges[num_lost:])])

    command = [sys.executable, "-m", "hf_diloco.cli.main", "launch", "--resume", "--num-learners", 2]
    command += ["--syncer-shards", 2] if saved.run_spec.config.syncer_shards == 2 else []
    command += ["--run-dir", "run", training_script(release, kind)]
    # What a run has stored does not depend on the transport, and the direct one needs far fewer processes.
    environment = {} if release == RELEASES[-1] else {"HF_DILOCO_TRANSPORT": "direct"}
    process = Process(command, tmp_path / "log", environment, directory=tmp_path, forks=True)
    assert process.wait(800) == 0, process.tail()

    (recovered,) = (
        event for event in read_events(run.tape, saved.facts.tape_bytes) if isinstance(event, events.Recovered)
    )
    assert (recovered.outer_step, recovered.merges_lost) == (last_step, num_lost)
    assert [fragment.digest for fragment in recovered.fragments] == digests
    after = run.load_status()
    assert (after.state, after.outer_step) == ("finished", after.total_steps)
    assert after.merges > before.merges
    assert min(row.loss for row in after.learners if row.loss) < min(row.loss for row in before.learners if row.loss)
    batch_size = 4 if "recipe" in kind or FORMATS[release] >= FIRST_FORMAT_WITH_RECIPES else 8
    if kind.startswith("stream"):
        check_planned_examples(after, NUM_STREAM_STEPS, batch_size)
        (coverage,) = after.coverage
        assert coverage.dataset == before.coverage[0].dataset
        # After a kill, the steps that only some fragments have merged are trained again.
        assert coverage.num_repeated <= (NUM_EXAMPLES_PER_INTERVAL if kind == "stream-killed" else 0)
    elif release in BY_EPOCHS and not kind.startswith("steps"):
        assert [(one.num_trained, one.num_unread) for one in after.coverage] == [(1024, 0)]
    else:
        check_planned_examples(after, NUM_STEPS, batch_size)
    assert check_format(run.path) == RUN_FORMAT
    backup = contents(run.path / f"backup-format-{FORMATS[release]}")
    assert {path: backup.get(path) for path in original} == original
    assert {path.name for path in backup.keys() - original.keys()} <= {"run-id", "learner_ids.json"}, "made at start"


@pytest.mark.fast
@pytest.mark.parametrize(("release", "kind"), RUNS)
def test_upgrade_keeps_the_whole_run_without_copying_its_weights(tmp_path, release, kind):
    run = RunDirectory(unpack(release, kind, tmp_path))
    original = backed_up_files(run)
    backup = run.upgrade()
    assert (backup.name, contents(backup)) == (f"backup-format-{FORMATS[release]}", original)
    assert (check_format(backup), check_format(run.path)) == (FORMATS[release], RUN_FORMAT)
    assert {path.samefile(run.path / path.relative_to(backup)) for path in backup.rglob("*.safetensors")} == {True}


@pytest.mark.fast
def test_long_tape_is_shared_with_the_backup_but_never_changed(tmp_path, monkeypatch):
    monkeypatch.setattr("hf_diloco.storage.tape_parts.PART_BYTES", 10_000)
    run = RunDirectory(unpack("e0bdd8e", "interrupted", tmp_path))
    original, recorded = contents(run.path), list(read_events(run.tape))
    backup = run.upgrade()
    assert (backup / "tape.jsonl").samefile(run.tape)
    with closing(Tape(run.tape)) as tape:
        tape.record(events.Finish(stopped=True))
    assert contents(backup) == original
    assert list(read_events(run.tape))[:-1] == recorded


@pytest.mark.fast
def test_failed_upgrade_can_be_retried_safely(tmp_path, monkeypatch):
    run = RunDirectory(unpack("2546aff", "interrupted", tmp_path))
    original = contents(run.path)

    def no_space(*args):
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(shutil, "copy2", no_space)
        with pytest.raises(DiLoCoError, match=r"cannot be upgraded.*No space"):
            run.upgrade()
    assert contents(run.path) == original
    assert contents(run.upgrade()) == original
    assert check_format(run.path) == RUN_FORMAT
    assert run.upgrade() is None


@pytest.mark.fast
def test_restarted_learner_keeps_its_token_totals(tmp_path):
    index = unpack("b697e99", "interrupted", tmp_path) / "checkpoints" / "step-00000043" / "checkpoint.json"
    stored = json.loads(index.read_text())
    stored["meta"]["facts"]["accounts"][0] |= {"tokens_before": 500, "tokens": 300, "tokens_merged": 700.0}
    account = Account(**migrate_checkpoint(stored)["facts"]["accounts"][0], has_ended=True)
    assert (account.tokens_trained, account.tokens_merged, account.tokens_lost) == (800, 700, 100)


@pytest.mark.fast
@pytest.mark.parametrize(
    ("content", "message"),
    [('{"format": 99, "written_by": "9.0.0"}', "has format 99, written by hf-diloco 9.0.0"), ("[", "cannot be read")],
)
def test_unknown_format_is_rejected_by_every_command(hf_diloco, tmp_path, content, message):
    run = unpack("2546aff", "interrupted", tmp_path)
    (run / "format.json").write_text(content)
    original = contents(run)
    for command in (
        ("status", run),
        ("report", run),
        ("export", run, tmp_path / "exported"),
        ("syncer", "--listen", "127.0.0.1:0", "--run-dir", run),
        ("launch", "--resume", "--num-learners", 2, "--run-dir", run, FIXTURES / "train.py"),
    ):
        code, _, error = hf_diloco(*command)
        assert (code, message in error) == (1, True), error
    assert contents(run) == original
