"""Tests that a run waits for room on the disk of any syncer shard, and that no stop loses a published merge."""

import errno
import os
import threading

import pytest
from in_process_world import World
from sharded_world import ShardedWorld
from support.children import wait_until

from hf_diloco.cli.commands import stop as stop_command
from hf_diloco.errors import DiLoCoError
from hf_diloco.storage import checkpoint, journal
from hf_diloco.storage.files import NotWrittenError
from hf_diloco.storage.stop_request import StopRequest
from hf_diloco.syncer import service, suspension
from hf_diloco.syncer.export import model_directory
from hf_diloco.syncer.history import checkpointing, pending_writes
from hf_diloco.syncer.shards import owner

pytestmark = pytest.mark.fast


@pytest.fixture
def fill(monkeypatch):
    """Return a function that makes a module's writes below a directory fail until the returned event is set."""
    for module in (checkpointing, pending_writes, owner):
        monkeypatch.setattr(module, "RETRY_SECONDS", 0.01)
    monkeypatch.setattr(service, "_STATUS_EVERY_SECONDS", 0.01)
    monkeypatch.setattr(suspension, "_READ_EVERY_SECONDS", 0.01)
    monkeypatch.setattr(stop_command, "_POLL_SECONDS", 0.01)

    def fill(module, directory="/", code=errno.ENOSPC):
        name = "_append_synced" if module is journal else "replace_directory"
        has_room, write = threading.Event(), getattr(module, name)

        def write_if_room(path, *arguments):
            if path.is_relative_to(directory) and not has_room.is_set():
                raise OSError(code, os.strerror(code))
            return write(path, *arguments)

        monkeypatch.setattr(module, name, write_if_room)
        return has_room

    return fill


def wait_for_note(world, text):
    wait_until(lambda: any(text in note for note in world.directory.load_status().wait_notes), "the status")
    return world.directory.load_status()


def step(world, learner):
    for parameter in world.models[0].parameters():
        parameter.data += 1
    learner.step(tokens=8)


def test_merges_pause_until_the_evaluated_model_is_on_disk(tmp_path, fill):
    world = World(tmp_path, num_fragments=1, sync_every=20, eval_every=1)
    learner = world.learner(0, steps=100_000)
    assert learner.join()
    has_room = fill(checkpoint)
    wait_until(lambda: step(world, learner) or (learner.global_weights.step and learner.evaluates()), "a request")
    learner.report_evaluation(1.0, 1.0)
    status = wait_for_note(world, "merges are paused")
    assert "No space left" in status.wait_notes[0]
    assert status.lowest_losses == []
    assert [wait.reason for wait in status.waits] == ["disk"]
    num_merges = len(world.tape("round"))
    for _ in range(25):
        step(world, learner)
    wait_until(lambda: world.directory.load_status().seconds > status.seconds + 0.1, "further attempts")
    assert len(world.tape("round")) == num_merges
    merged_until = world.tape("round")[-1]["version"][1]
    has_room.set()
    wait_until(lambda: step(world, learner) or len(world.tape("round")) > num_merges, "the next merge")
    learner.leave("stopped")
    world.join()
    status = world.directory.load_status()
    assert [(one.loss, one.checkpoint_step) for one in status.lowest_losses] == [(1.0, merged_until)]
    assert ["merges are paused" in line["text"] for line in world.tape("warning")].count(True) == 1


@pytest.mark.parametrize("is_stopped", [False, True])
@pytest.mark.parametrize(("module", "note"), [(checkpoint, "cannot end"), (model_directory, "export waits")])
def test_ending_waits_for_room_unless_the_syncer_is_stopped(tmp_path, fill, module, note, is_stopped):
    world = World(tmp_path, num_fragments=1)
    learner = world.learner(0, steps=1)
    assert learner.join()
    has_room = fill(module)
    step(world, learner)
    ends = threading.Event()
    finishing = world.start(learner.finish, interrupted=ends.is_set)
    assert wait_for_note(world, note).state == "finishing"
    if module is model_directory:
        wait_until(lambda: not finishing.is_alive(), "the learner, which need not wait for the export")
    if is_stopped:
        world.syncer.stop()
        wait_until(lambda: world.failures, "the error")
        assert isinstance(world.failures.pop(), NotWrittenError)
        ends.set()
    has_room.set()
    world.join()
    learner.close()
    assert world.directory.model.exists() != is_stopped
    status = world.directory.load_status()
    assert (status.state, bool(status.unsaved)) == (("stopped", True) if is_stopped else ("finished", False))


def test_export_does_not_wait_after_another_error(tmp_path, fill):
    world = World(tmp_path, num_fragments=1)
    learner = world.learner(0, steps=1)
    assert learner.join()
    fill(model_directory, code=errno.EACCES)
    step(world, learner)
    learner.finish()
    learner.close()
    wait_until(lambda: world.failures, "the error")
    assert "Permission denied" in str(world.failures.pop())
    world.join()


class Training(ShardedWorld):
    """A run with a fragment on each of two shards, whose learner trains until ``finish`` is called."""

    def __init__(self, path):
        super().__init__(path, syncer_shards=2, num_fragments=2, sync_every=4, checkpoint_every_seconds=1000.0)
        self.enough = threading.Event()
        self.start_learner(0, steps=100_000, until=self.enough, pace_seconds=0.01)
        self.await_merges()

    def finish(self):
        self.await_merges()
        self.enough.set()
        self.join()
        assert all(line["journal"] for line in self.tape("round"))
        assert not any(line["merges_lost"] for line in self.tape("recovered"))


@pytest.mark.parametrize("disk", ["run", "shard-1"])
@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
def test_merges_pause_while_a_journal_fails(tmp_path, fill, disk, code):
    world = Training(tmp_path)
    has_room = fill(journal, tmp_path / disk, code)
    status = wait_for_note(world, "Merges are paused")
    assert status.waits_for_disk
    assert ("until there is room" in status.wait_notes[-1]) == (code == errno.ENOSPC)
    wait_until(lambda: world.directory.load_status().outer_step > status.outer_step + 12, "further steps")
    assert len(world.tape("round")) <= status.merges + 1  # The other shard may have begun one.
    has_room.set()
    world.finish()


@pytest.mark.parametrize("disk", ["run", "shard-1"])
def test_signal_on_a_full_disk_loses_no_merge(tmp_path, fill, disk):
    world = Training(tmp_path)
    has_room = fill(journal, tmp_path / disk)
    wait_for_note(world, "Merges are paused")
    world.stop_syncer()
    assert "last steps were not merged" in str(world.failures.pop())
    has_room.set()
    world.restart_syncer()
    world.finish()


def test_stop_refuses_to_interrupt_learners_whose_steps_cannot_be_merged(tmp_path, fill):
    world = Training(tmp_path)
    has_room = fill(journal)
    wait_for_note(world, "Merges are paused")
    with world.directory, pytest.raises(DiLoCoError, match=r"was not stopped.*No space left"):
        stop_command.stop(world.directory.path, timeout_seconds=0.05)
    has_room.set()
    world.finish()


@pytest.mark.parametrize("disk", ["run", "shard-1"])
@pytest.mark.parametrize("gets_room", [False, True])
def test_stop_waits_for_room_until_its_deadline(tmp_path, fill, disk, gets_room):
    world = ShardedWorld(tmp_path, syncer_shards=2, num_fragments=2)
    learner = world.learner(0)
    assert learner.join()
    learner.close()
    has_room = fill(checkpoint, tmp_path / disk)
    request = StopRequest(world.directory.path)
    world.syncer._suspension.poll = lambda *_: True  # as if the learners had left in time
    request.write(1000.0)
    assert wait_for_note(world, "The run cannot end").state == "finishing"
    if gets_room:
        has_room.set()
    else:
        request.write(0.0)
    wait_until(lambda: not world.syncer_thread.is_alive(), "the syncer")
    world.kill_shards()
    assert world.directory.model.exists() == gets_room
    if not gets_room:
        assert isinstance(world.failures.pop(), NotWrittenError)
        with pytest.raises(DiLoCoError, match=r"not saved completely.*No space left.*has every published merge"):
            stop_command.stop(world.directory.path)
    world.join()
