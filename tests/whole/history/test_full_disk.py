"""Tests that a run waits for room on the disk for an evaluated model, its last checkpoint and its export."""

import errno
import threading

import pytest
from in_process_world import World
from support.children import wait_until

from hf_diloco.storage import checkpoint
from hf_diloco.storage.files import NotWrittenError
from hf_diloco.syncer import service
from hf_diloco.syncer.export import model_directory
from hf_diloco.syncer.history import checkpointing

pytestmark = pytest.mark.fast


@pytest.fixture
def fill(monkeypatch):
    """Return a function that makes a module's directories fail until the returned event is set."""
    monkeypatch.setattr(checkpointing, "_DISK_RETRY_SECONDS", 0.01)
    monkeypatch.setattr(service, "_STATUS_EVERY_SECONDS", 0.01)

    def fill(module):
        has_room, replace_directory = threading.Event(), module.replace_directory

        def replace_if_room(*paths):
            if not has_room.is_set():
                raise OSError(errno.ENOSPC, "No space left on device")
            replace_directory(*paths)

        monkeypatch.setattr(module, "replace_directory", replace_if_room)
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
    assert [one.note for one in status.learners] == ["its progress is unknown while the syncer waits for its disk"]
    wait_until(lambda: not world.syncer._run._updates.is_merging, "any merge that had begun")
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
