"""Tests for the time and the disk space that checkpoints take."""

from types import SimpleNamespace

import pytest
from made_up_run import MadeUpRun

from hf_diloco import SyncerConfig
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.settings import config_from_dict, config_to_dict
from hf_diloco.errors import ConfigError
from hf_diloco.protocol.step_scale import StepScale
from hf_diloco.storage import saver
from hf_diloco.storage.checkpoint import checkpoints_by_step
from hf_diloco.storage.rollback import all_checkpoints
from hf_diloco.storage.saved_run import save_run
from hf_diloco.syncer.shards.capacity import check_capacity

pytestmark = pytest.mark.fast

LAYOUT = FragmentLayout.build({f"layer{number}.weight": (2048, 2048) for number in range(4)}, 4)


@pytest.mark.parametrize(
    ("settings", "write_seconds", "pause_seconds"),
    [({}, 1, 60), ({}, 300, 2700), ({"checkpoint_every_seconds": 60.0}, 300, 60)],
)
def test_default_interval_follows_the_cost(tmp_path, monkeypatch, settings, write_seconds, pause_seconds):
    monkeypatch.setattr(saver, "time", clock := SimpleNamespace(monotonic=lambda: 0.0))
    run = MadeUpRun(tmp_path, **settings)
    run.saver.begin(run.facts())
    clock.monotonic = lambda: write_seconds
    run.saver.result(wait=True)
    run.tape.close()
    assert run.saver.due_at == write_seconds + pause_seconds
    resumed = config_from_dict(config_to_dict(SyncerConfig(**settings)))
    assert saver.checkpoint_pause_seconds(resumed, write_seconds) == pause_seconds


@pytest.mark.parametrize(("num_parameters", "pause_seconds"), [(5e6, 60), (1e8, 1200), (8e9, 1800)])
def test_default_interval_grows_with_the_model_unless_the_journal_fails(
    make_run, monkeypatch, num_parameters, pause_seconds
):
    monkeypatch.setattr(saver, "time", SimpleNamespace(monotonic=lambda: 0.0))
    run = make_run()
    run.state.num_owned_parameters = int(num_parameters)
    run.save()
    run.journal.lacks_buffers = True
    assert (run.saver.is_due(59, StepScale()), run.saver.is_due(60, StepScale())) == (False, True)
    run.save()
    assert (run.saver.is_due(pause_seconds - 1, StepScale()), run.saver.is_due(pause_seconds, StepScale())) == (
        False,
        True,
    )


@pytest.mark.parametrize(("settings", "bytes_per_parameter"), [({}, 36), ({"save_every": 10}, 72)])
def test_disk_check_asks_for_no_spare_checkpoints(tmp_path, monkeypatch, caplog, settings, bytes_per_parameter):
    config = SyncerConfig(expected_learners=2, **settings)
    disk = SimpleNamespace(free=200 * LAYOUT.num_parameters)
    monkeypatch.setattr("shutil.disk_usage", lambda _: disk)
    check_capacity(LAYOUT, config, 0, tmp_path)
    assert not caplog.messages
    disk.free = bytes_per_parameter * LAYOUT.num_parameters
    check_capacity(LAYOUT, config, 0, tmp_path)
    assert "checkpoints to roll back to" in caplog.text
    disk.free -= 1
    with pytest.raises(ConfigError, match="GB of disk space") as caught:
        check_capacity(LAYOUT, config, 0, tmp_path)
    assert ("--keep-checkpoints 1" in str(caught.value)) == bool(settings)


def test_shard_needs_no_room_for_a_long_journal(tmp_path, monkeypatch):
    config = SyncerConfig(syncer_shards=2, expected_learners=2)
    # Two checkpoints take 12 bytes per parameter each, and the journal and the initial parameters 4 each.
    disk = SimpleNamespace(free=32 * LAYOUT.num_parameters // 2)
    monkeypatch.setattr("shutil.disk_usage", lambda _: disk)
    check_capacity(LAYOUT, config, 1, tmp_path)
    disk.free -= 1
    with pytest.raises(ConfigError, match="GB of disk space"):
        check_capacity(LAYOUT, config, 1, tmp_path)


@pytest.mark.parametrize(
    ("capacity", "regular", "hourly"),
    [(2, [18], []), (3, [15, 18], []), (4, [15, 18], [9]), (5, [15, 18], [6, 9]), (6, [12, 15, 18], [6, 9])],
)
def test_small_disk_keeps_the_checkpoints_that_fit(make_run, monkeypatch, capacity, regular, hourly):
    """The disk holds `capacity` checkpoints, one of which leaves room for the journal."""
    run = make_run()
    checkpoint_bytes = 12 * run.state.num_owned_parameters

    def num_stored():
        return len({path.stat().st_ino for path in run.directory.path.rglob("fragment-0000.safetensors")})

    def save_on_small_disk(*arguments, **keywords):
        assert num_stored() < capacity
        return save_run(*arguments, **keywords)

    monkeypatch.setattr(saver, "save_run", save_on_small_disk)
    monkeypatch.setattr(
        "shutil.disk_usage", lambda _: SimpleNamespace(free=(capacity - num_stored()) * checkpoint_bytes)
    )
    for number in range(6):
        run.merge(3)
        run.saver.begin(run.facts(), is_hourly=number < 3)
        run.saver.result(wait=True)
    run.merge(2)
    assert list(checkpoints_by_step(run.directory.checkpoints)) == regular
    assert list(checkpoints_by_step(run.directory.hourly)) == hourly
    assert run.successor()[1:] == (2, 0)


def test_full_disk_keeps_the_latest_checkpoint_and_those_of_save_every(make_run, monkeypatch):
    run = make_run(save_every=9)
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=0))
    for _ in range(4):
        run.merge(3)
        run.save()
    assert sorted(all_checkpoints(run.directory)) == [9, 12]
