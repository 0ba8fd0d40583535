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
from hf_diloco.syncer.shards.capacity import check_capacity, checkpoint_bytes_per_parameter

pytestmark = pytest.mark.fast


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


@pytest.mark.parametrize("settings", [{}, {"keep_checkpoints": 1, "rollback_window_seconds": 0}])
def test_disk_check_asks_for_the_checkpoints_that_are_kept(tmp_path, monkeypatch, settings):
    monkeypatch.setattr("os.fsync", lambda _: None)
    run = MadeUpRun(tmp_path, **settings)
    layout, config = run.run_spec.layout, run.run_spec.config
    for number in range(6):
        run.merge(3)
        run.saver.begin(run.facts(), is_hourly=number < 3 and config.rollback_window_seconds > 0)
        run.saver.result(wait=True)
    run.tape.close()
    num_kept = len({path.stat().st_ino for path in tmp_path.rglob("fragment-0000.safetensors")})
    disk = SimpleNamespace(free=(num_kept + 1) * layout.num_parameters * checkpoint_bytes_per_parameter(config))
    monkeypatch.setattr("shutil.disk_usage", lambda _: disk)
    with pytest.raises(ConfigError, match="GB of disk space") as caught:
        check_capacity(layout, config, 0, tmp_path)
    assert ("--keep-checkpoints 1" in str(caught.value)) == (not settings)
    disk.free += 12 * layout.num_parameters  # the journal, the initial parameters and the exported model
    check_capacity(layout, config, 0, tmp_path)


def test_shard_needs_no_room_for_a_long_journal(tmp_path, monkeypatch):
    layout = FragmentLayout.build({f"layer{number}.weight": (2048, 2048) for number in range(4)}, 4)
    config = SyncerConfig(syncer_shards=2, expected_learners=2)
    # Six checkpoints take 12 bytes per parameter each, and the journal and the initial parameters 4 each.
    disk = SimpleNamespace(free=80 * layout.num_parameters // 2)
    monkeypatch.setattr("shutil.disk_usage", lambda _: disk)
    check_capacity(layout, config, 1, tmp_path)
    disk.free -= 1
    with pytest.raises(ConfigError, match="GB of disk space"):
        check_capacity(layout, config, 1, tmp_path)
