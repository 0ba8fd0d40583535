"""End-to-end tests of a sharded syncer, covering failures, resharding and invalid input."""

import shutil
import threading

import pytest
import torch
from in_process_world import World
from killable_world import check_run
from sharded_world import ShardedWorld
from support.children import DEADLINE_SECONDS, wait_until

from hf_diloco import SyncerConfig
from hf_diloco.errors import ConfigError, DiLoCoError, LearnerRefusedError
from hf_diloco.storage import journal
from hf_diloco.storage.checkpoint import checkpoint_paths, checkpoints_by_step
from hf_diloco.storage.saved_run import latest_run, read_history, run_at_step
from hf_diloco.storage.saver import Saver
from hf_diloco.syncer.history.checkpointing import Checkpointer
from hf_diloco.syncer.service import Syncer
from hf_diloco.syncer.shards import capacity, owner, transfer

fast = pytest.mark.fast


@pytest.fixture(autouse=True)
def large_model_paths(monkeypatch):
    """Enable the code paths for large models: background journal syncs, journal reads and chunked copies."""
    monkeypatch.setattr(journal, "_OVERLAP_FROM_BYTES", 0)
    monkeypatch.setattr(owner, "MERGE_CACHE_BYTES", 0)
    monkeypatch.setattr(transfer, "SHARD_CHUNK_BYTES", 200)


class Training(ShardedWorld):
    """Trains two learners until ``finish`` is called."""

    def __init__(self, path, **settings):
        defaults = {"syncer_shards": 3, "num_fragments": 6, "sync_every": 6, "checkpoint_every_seconds": 1000.0}
        super().__init__(path, expected_learners=2, **{**defaults, **settings})
        self.enough = threading.Event()
        for learner_id in (0, 1):
            self.start_learner(learner_id, steps=100_000, until=self.enough, pace_seconds=0.02)
        self.await_merges()

    def finish(self):
        self.await_merges()
        self.enough.set()
        self.join()
        self.check()

    def check(self):
        check_run(self, 2, carry=self.syncer.config.on_arrival == "carry")


@fast
def test_dead_shard_delays_only_its_fragments(tmp_path):
    world = Training(tmp_path, checkpoint_every_seconds=0.1, keep_checkpoints=1)
    world.kill_shards(1)
    world.await_warning("shard 1 disconnected")
    wait_until(lambda: world.syncer.status()["unavailable_shards"] == [1], "the status of the shard")
    num_merges, num_checkpoints = len(world.tape("round")), len(world.tape("checkpoint"))
    world.await_merges(0, 2, 3, 5, times=3)
    wait_until(lambda: len(world.tape("checkpoint")) > num_checkpoints + 1, "checkpoints without the shard")
    assert {line["fragment_index"] for line in world.tape("round")[num_merges:]} == {0, 2, 3, 5}
    world.start_shards()
    world.finish()
    assert len(world.tape("join")) == 2, "learners stayed connected"
    (checkpoint,) = (tmp_path / "shard-1" / "checkpoints").iterdir()
    assert sorted(path.stem for path in checkpoint.glob("*.safetensors")) == ["fragment-0001", "fragment-0004"]
    assert latest_run(world.directory).is_complete


@fast
def test_journals_are_short_while_one_shard_lacks_room(tmp_path, monkeypatch):
    free_bytes = {"shard-1": 1 << 40, "shard-2": 0}
    reported = []

    def is_due(saver, now, scale, *, shards_have_room):
        reported.append(shards_have_room)
        return bool(free_bytes["shard-2"]) and not shards_have_room

    monkeypatch.setattr("hf_diloco.syncer.shards.service.free_bytes", lambda path: free_bytes[path.name])
    monkeypatch.setattr(Saver, "is_due", is_due)
    world = Training(tmp_path)
    wait_until(lambda: reported[-1:] == [False], "the shard's first report")
    free_bytes["shard-2"] = 1 << 40
    wait_until(lambda: reported[-1], "the report after a checkpoint")
    world.finish()


@fast
def test_run_waits_for_dead_shard_before_finishing(tmp_path):
    world = Training(tmp_path)
    world.kill_shards(2)
    world.enough.set()
    wait_until(lambda: world.directory.load_status().state == "finishing", "the final rounds")
    world.start_shards()
    world.join()
    world.check()


@fast
def test_stopped_run_resumes_with_a_different_shard_count(tmp_path):
    world = Training(tmp_path)
    for num_shards in (2, 1, 4):
        world.stop_syncer()
        world.kill_shards()
        world.settings["syncer_shards"] = num_shards
        world.restart_syncer()
        world.start_shards()
        world.await_merges()
    world.kill_syncer()
    with pytest.raises(ConfigError, match=r"from 4 to 2.*Resume it with --syncer-shards 4"):
        Syncer(SyncerConfig(syncer_shards=2), world.hub, world.directory)
    world.restart_syncer()
    world.finish()
    assert [line["merges_lost"] for line in world.tape("recovered")] == [0, 0, 0, 0]


@fast
def test_wrong_shard_directory_is_rejected(tmp_path):
    world = Training(tmp_path)
    world.kill_shards(1)
    with pytest.raises(ConfigError, match="no usable checkpoint of the 2 fragments of syncer shard 1"):
        world.shard(1, tmp_path / "empty").run()
    with pytest.raises(ConfigError, match="belongs to syncer shard 2, not shard 1"):
        world.shard(1, tmp_path / "shard-2")
    with pytest.raises(ConfigError, match="coordinator's run directory"):
        world.shard(1, world.directory.path)
    with pytest.raises(ConfigError, match="--index must be below 3"):
        world.shard(3).run()
    foreign = shutil.copytree(tmp_path / "shard-1", tmp_path / "foreign")
    (foreign / "shard.json").write_text('{"run_id": "other", "shard_index": 1}')
    with pytest.raises(ConfigError, match="belongs to another run"):
        world.shard(1, foreign).run()
    world.stop_syncer()
    world.await_warning("No model was exported")
    world.restart_syncer()
    world.start_shards()
    world.finish()
    assert world.tape("recovered")[0]["merges_lost"] == 0


@fast
def test_lost_shard_directory_rolls_back_to_complete_checkpoint(tmp_path, monkeypatch):
    world = Training(tmp_path, checkpoint_every_seconds=0.1, keep_checkpoints=1)
    world.stop_syncer()
    stopped = latest_run(world.directory)
    step, expected = stopped.facts.outer_step, {name: value.clone() for name, value in stopped.tensors().items()}
    with monkeypatch.context() as patch:
        # Until another shard has merged, a new checkpoint is complete too and would become the fallback.
        patch.setattr(Checkpointer, "begin_if_due", lambda *_: None)
        patch.setattr(Checkpointer, "wake_at", lambda _, now, **__: now + 0.05)
        world.restart_syncer()
        world.await_merges(times=2)
    wait_until(lambda: min(checkpoints_by_step(world.directory.checkpoints), default=0) > step, "newer checkpoints")
    world.kill_syncer()
    world.kill_shards()
    world.kill_learners(0, 1)
    shutil.rmtree(tmp_path / "shard-1")

    world.restart_syncer()
    with pytest.raises(ConfigError, match=f"--rollback-to {step}"):
        world.shard(1).run()
    status, merges = world.syncer.status(), world.tape("round")
    assert status["merges"] == len(merges)
    assert status["outer_step"] == max(line["version"][1] for line in merges)
    world.stop_waiting_syncer()
    with pytest.raises(ConfigError, match=f"add --rollback-to {step} instead"):
        Syncer(SyncerConfig(syncer_shards=1), world.hub, world.directory)
    with pytest.raises(DiLoCoError, match=f"--checkpoint {step}"):
        latest_run(world.directory).tensors()
    torch.testing.assert_close(run_at_step(world.directory, step).tensors(), expected, rtol=0, atol=0)

    # The rollback is interrupted before any shard has connected. A plain restart completes it.
    world.syncer = Syncer(SyncerConfig(**world.settings), world.hub, world.directory, go_back_to=step)
    world.syncer_thread = world.start(world.syncer.run)
    world.stop_waiting_syncer()
    world.restart_syncer()
    world.start_shards()
    wait_until(lambda: len(world.tape("recovered")) == 2, "the rollback")
    world.stop_syncer()
    world.kill_shards()
    world.join()
    torch.testing.assert_close(world.syncer.model()[0], expected, rtol=0, atol=0)
    assert world.syncer.status()["merges"] == stopped.facts.num_merges
    assert [fork.outer_step for fork in latest_run(world.directory).facts.ancestry.forks] == [step]
    assert not world.directory.fallback.exists()


@fast
def test_lost_journal_requires_a_coordinator_restart(tmp_path):
    world = Training(tmp_path)
    world.kill_shards(1)
    shutil.rmtree(tmp_path / "shard-1" / "journal")
    with pytest.raises(ConfigError, match=r"restores fragment 1 to step 0.*restart the coordinator"):
        world.shard(1).run()
    world.kill_syncer()
    world.kill_learners(0, 1)
    num_lost = sum(line["fragment_index"] in (1, 4) for line in world.tape("round"))
    world.restart_syncer()
    world.start_shards()
    world.restart_learners()
    world.finish()
    assert world.tape("recovered")[0]["merges_lost"] == num_lost > 0


@fast
def test_lost_merges_are_subtracted_from_totals(tmp_path, monkeypatch):
    world = Training(tmp_path)
    world.kill_shards(1)
    world.await_warning("shard 1 disconnected")
    with monkeypatch.context() as patch:
        once = iter([True])
        patch.setattr(Saver, "is_due", lambda *_, **__: next(once, False))
        wait_until(lambda: len(world.tape("checkpoint")) == 2, "a checkpoint without the shard")
    checkpoints = shutil.copytree(world.directory.checkpoints, tmp_path / "copy")
    shutil.rmtree(tmp_path / "shard-1" / "journal")
    for _ in range(2):  # the second coordinator resumes from the same checkpoint, and loses nothing itself
        world.kill_syncer()
        shutil.rmtree(world.directory.checkpoints)
        shutil.copytree(checkpoints, world.directory.checkpoints)
        world.kill_learners(0, 1)
        world.restart_syncer()
        world.start_shards()
        world.restart_learners()
        world.await_merges()
    world.finish()
    kept = read_history(world.directory.tape).merges
    assert len(world.tape("round")) - len(kept) == world.tape("recovered")[0]["merges_lost"] > 0
    assert world.syncer.status()["merges"] == len(kept)
    for learner_id, row in world.accounts().items():
        tokens = sum(one.tokens for merge in kept for one in merge.participants if one.learner_id == learner_id)
        assert row["tokens_merged"] == round(tokens / 6)


@fast
def test_intermediate_checkpoint_supports_export_and_rollback(tmp_path):
    world = Training(tmp_path, checkpoint_every_seconds=0.1, keep_checkpoints=1000, rollback_window_seconds=0)
    num_checkpoints = len(world.tape("checkpoint"))
    wait_until(lambda: len(world.tape("checkpoint")) > num_checkpoints + 1, "a checkpoint with merges")
    step = max(checkpoints_by_step(world.directory.checkpoints))
    world.await_merges(times=3)
    world.kill_learners(0, 1)
    world.stop_syncer()
    saved = run_at_step(world.directory, step)
    with pytest.raises(DiLoCoError, match="Copy it there from the shard's host"):
        saved.tensors()
    for index in (1, 2):
        shutil.copytree(tmp_path / f"shard-{index}", world.directory.path / "shards" / str(index))
    expected = saved.tensors()

    # A step that a shard can no longer restore is refused, and the run stays where it was.
    reached, shard = latest_run(world.directory).facts, tmp_path / "shard-1"
    world.kill_shards()
    for path in [shard / "journal", *checkpoint_paths(shard / "checkpoints")[1:]]:
        shutil.rmtree(path)
    world.start_shards()
    with pytest.raises(ConfigError, match="the run was not rolled back"):
        Syncer(SyncerConfig(**world.settings), world.hub, world.directory, go_back_to=step).run()
    assert latest_run(world.directory).facts == reached
    world.kill_shards()
    shutil.copytree(world.directory.path / "shards" / "1", shard, dirs_exist_ok=True)
    world.start_shards()

    world.syncer = Syncer(SyncerConfig(**world.settings), world.hub, world.directory, go_back_to=step)
    world.syncer_thread = world.start(world.syncer.run)
    wait_until(lambda: world.tape("recovered"), "the rollback")
    world.stop_syncer()
    world.kill_shards()
    world.join()
    found, _, _ = world.syncer.model()
    assert all(torch.equal(found[name], value) for name, value in expected.items())


@fast
@pytest.mark.parametrize(
    ("lacking", "says"),
    [("fragments", "only 20 fragments"), ("memory", "GB of memory for 58 parameters"), ("disk", "GB of disk space")],
)
def test_run_exceeding_capacity_fails_before_starting(tmp_path, monkeypatch, lacking, says):
    if lacking == "memory":
        monkeypatch.setattr(capacity, "memory_limit_bytes", lambda: 8 * 58 - 1)
    if lacking == "disk":
        usage = shutil.disk_usage(tmp_path)._replace(free=2 * 8 * 58 - 1)
        monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    world = World(tmp_path, syncer_shards=21 if lacking == "fragments" else 1)
    learner = world.learner(0)
    with pytest.raises(LearnerRefusedError, match=says):
        learner.join()
    learner.close()
    world.syncer_thread.join(DEADLINE_SECONDS)
    assert [type(failure) for failure in world.failures] == [ConfigError]


@fast
def test_more_shards_than_fragments_is_a_config_error():
    with pytest.raises(ConfigError, match="syncer_shards=5 exceeds num_fragments=4"):
        SyncerConfig(syncer_shards=5, num_fragments=4)
