"""Tests for the checkpoint from before a loss spike, on a full disk and in a damaged mirror."""

import errno
import re
import shutil
from types import SimpleNamespace

import pytest
from made_up_run import MadeUpRun

from hf_diloco.launcher.outcome import RunResult, caveats
from hf_diloco.protocol.ancestry import Ancestry, Fork
from hf_diloco.storage import tape
from hf_diloco.storage.mirror.store import Store, checksum_of
from hf_diloco.storage.mirror.upload import Uploader
from hf_diloco.storage.rollback import all_checkpoints
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.spike_checkpoint import read_spikes
from hf_diloco.storage.status_file import Status
from hf_diloco.syncer.history.restore import restore_if_empty
from hf_diloco.syncer.history.spike_watch import SpikeWatch
from hf_diloco.syncer.monitoring.formatting import spike_line

pytestmark = pytest.mark.fast


@pytest.fixture
def run(tmp_path):
    """Return a run that has the checkpoint of step 6, and that of step 3 only because of a spike."""
    run = MadeUpRun(tmp_path / "run", keep_checkpoints=1, sync_every=3)
    run.directory.upgrade()
    for spike_steps in ((), (3,)):
        run.saver.spike_steps = spike_steps
        run.merge(3)
        run.save()
    # This is the format of 0.10.0.
    run.directory.spike.write_text('{"spike":[2.0,4.0,4,{"0":2.0}],"checkpoint_step":3,"incarnation":0}')
    yield run
    run.tape.close()


@pytest.fixture
def watch(run):
    watch = SpikeWatch(run.run_spec.config, run.tape, run.directory)
    watch.begin(Ancestry(), 2, run.facts())
    return watch


def has_warned(run):
    return "step 3, from before the loss spiked, was deleted" in run.directory.tape.read_text()


@pytest.mark.parametrize(("num_missing_bytes", "kept_step"), [(0, 3), (1, None)])
def test_checkpoint_gives_way_if_the_next_one_would_not_fit(run, watch, monkeypatch, num_missing_bytes, kept_step):
    size = sum(path.stat().st_size for path in run.directory.before_spike.rglob("*.safetensors"))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=size - num_missing_bytes))
    watch.poll(0)
    watch.describe(status := Status())
    assert status.lasting_spike.checkpoint_step == kept_step
    assert has_warned(run) is (kept_step is None)


@pytest.mark.parametrize(("code", "free_bytes"), [(errno.ENOSPC, 0), (errno.EDQUOT, 10**12)])
def test_checkpoint_gives_way_to_a_blocked_tape(run, watch, monkeypatch, code, free_bytes):
    kept_at_attempt = []

    def append(line, *, durable, append=run.tape._append):
        kept_at_attempt.append(3 in all_checkpoints(run.directory))
        if len(kept_at_attempt) == 1:
            raise OSError(code, "no room")
        append(line, durable=durable)

    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=free_bytes))
    monkeypatch.setattr(tape, "RETRY_SECONDS", 0)
    monkeypatch.setattr(run.tape, "_append", append)
    run.tape.on_full_disk = watch.make_room
    run.merge(1)
    assert kept_at_attempt == [True, False]
    watch.poll(0)
    assert has_warned(run)


@pytest.mark.parametrize(("is_damaged", "steps"), [(False, [3, 6]), (True, [6])])
def test_restore_does_not_depend_on_the_checkpoint(run, tmp_path, is_damaged, steps):
    mirror, paths = tmp_path / "mirror", all_checkpoints(run.directory)
    Uploader(Store(str(mirror)), run.directory).upload(paths[6], 6, run.tape.size_bytes)
    if is_damaged:
        next(mirror.rglob(checksum_of(paths[3] / "fragment-0001.safetensors"))).unlink()
    assert restore_if_empty(restored := RunDirectory(tmp_path / "new host"), str(mirror)) == 6
    assert sorted(all_checkpoints(restored)) == steps


def train(run, watch, *levels):
    """Train 24 steps at each level of the loss, with a checkpoint in the middle of each."""
    for level in levels:
        for num_steps in range(1, 25):
            run.merge(1)
            step = run.facts().outer_step
            watch.record_losses(step, dict.fromkeys((0, 1), level - 1e-6 * step), {})
            watch.poll(0)
            if num_steps == 12:
                run.saver.spike_steps = watch.kept_steps
                run.save()


def test_first_and_newest_spike_keep_their_checkpoints_until_each_has_passed(run, watch):
    train(run, watch, 4, 6)
    assert sorted(all_checkpoints(run.directory)) == [3, 18, 42]
    train(run, watch, 8)
    assert sorted(all_checkpoints(run.directory)) == [3, 42, 66]
    watch.describe(status := Status())
    summary = caveats(RunResult(finished=True, failed_learners={}, model_dir=None, resumable=False), status, [])
    for text in (spike_line(status), " ".join(summary)):
        assert re.findall(r"--rollback-to (\d+)", text) == ["3", "42"]
    train(run, watch, 4)
    assert sorted(all_checkpoints(run.directory)) == [3, 90]


@pytest.mark.parametrize(("outer_step", "kept_steps"), [(42, (3, 18)), (18, (3,)), (3, ())])
def test_rollback_ends_only_the_spikes_after_its_step(run, watch, outer_step, kept_steps):
    train(run, watch, 4, 6)
    watch.begin(Ancestry(forks=(Fork("rollback", "run", outer_step, incarnation=3),)), 3, run.facts())
    assert watch.kept_steps == kept_steps


def test_newer_checkpoint_gives_way_first(run, watch, monkeypatch):
    train(run, watch, 4, 6)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=0))
    watch.make_room()
    assert sorted(all_checkpoints(run.directory)) == [3, 42]


def test_mirror_restores_one_checkpoint_although_the_other_is_damaged(run, watch, tmp_path):
    train(run, watch, 4, 6)
    mirror, paths = tmp_path / "mirror", all_checkpoints(run.directory)
    Uploader(Store(str(mirror)), run.directory).upload(paths[42], 42, run.tape.size_bytes)
    next(mirror.rglob(checksum_of(paths[3] / "fragment-0001.safetensors"))).unlink()
    restore_if_empty(restored := RunDirectory(tmp_path / "new host"), str(mirror))
    assert sorted(all_checkpoints(restored)) == [18, 42]
    assert read_spikes(restored) == read_spikes(run.directory)
