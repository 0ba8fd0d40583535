"""Tests for learners that restart from a checkpoint which they saved while the syncer was down."""

import copy

import pytest
import torch
from in_process_world import RestartWorld, make_model, parameters
from support.children import wait_until

from hf_diloco import DiLoCoPlugin
from hf_diloco.errors import DiLoCoWarning, SyncerUnreachableError, UndeliveredWorkError
from hf_diloco.learner.leader import Leader
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.protocol.saved_work import SavedFragment, SavedWork, SentWork, Work
from hf_diloco.protocol.syncer.merging import rivals
from hf_diloco.storage.stop_request import StopRequest
from hf_diloco.syncer.status.completeness import is_incomplete

pytestmark = pytest.mark.fast

STEPS, TOKENS = 40, 8


def join(world, model, record="", *, learner_id=0, **settings):
    world.models[learner_id] = model
    plugin = DiLoCoPlugin(syncer="in-process:1", learner_id=learner_id, **settings)
    link = world.hub.connect(learner_id, incarnation=str(id(model)))
    learner = Leader(
        ModelParameters(model), plugin, total_steps=STEPS, steps_from_epochs=True, link=link, work_record=record
    )
    assert learner.join()
    return learner


def train(learner, model, change=0.01):
    for _ in range(STEPS):
        for tensor in model.parameters():
            tensor.data.add_(change)
        learner.step(tokens=TOKENS)


def kill_syncer(world, *learners):
    world.kill_syncer()
    wait_until(lambda: not any(one._exchange.state.link.is_up for one in learners), "the disconnection")


@pytest.fixture
def world(tmp_path):
    world = RestartWorld(tmp_path, num_fragments=2, sync_every=4, wire_format="fp32", link_timeout_seconds=0.2)
    yield world
    world.syncer.stop()
    world.join()


@pytest.fixture
def checkpoint(world):
    """Return the model and the record of a learner that has taken all steps during an outage, and has given up."""
    model = make_model()
    learner = join(world, model, lost_timeout_seconds=0)
    kill_syncer(world, learner)
    train(learner, model)
    with pytest.raises(UndeliveredWorkError, match=f"The last {STEPS} steps"):
        learner.finish()
    record = learner.work_record()
    learner.close()
    world.restart_syncer()
    return model, record


def tokens(world):
    row = world.accounts()[0]
    return row["tokens_merged"], row["tokens_lost"]


def test_learner_without_unmerged_steps_fails_instead_of_ending_with_an_early_model(world):
    learner = join(world, make_model(), lost_timeout_seconds=0)
    kill_syncer(world, learner)
    with pytest.raises(SyncerUnreachableError, match=r"lacks the final model.*Start the syncer again"):
        learner.finish()
    assert learner.has_failed, "this makes its loop save a checkpoint"
    learner.close()
    world.restart_syncer()
    model = make_model()
    learner = join(world, model)
    train(learner, model)
    assert learner.finish()
    assert tokens(world) == (STEPS * TOKENS, 0)


def test_checkpoint_is_merged_once_however_often_it_is_resumed(world, checkpoint):
    model, record = checkpoint
    join(world, copy.deepcopy(model), record).close()  # dies before a merge
    learner = join(world, copy.deepcopy(model), record)
    assert (learner.global_step, learner.is_checkpoint_ahead) == (STEPS, True)
    assert learner.drain("preempted", 60)
    learner.close()
    learner = join(world, copy.deepcopy(model), record)
    assert not learner.is_checkpoint_ahead
    assert learner.finish()
    world.join()
    torch.testing.assert_close(parameters(world.models[0]), parameters(model))
    assert tokens(world) == (STEPS * TOKENS, 0)


@pytest.mark.parametrize("is_killed", [True, False])
@pytest.mark.parametrize("num_repair_steps", [0, 2 * STEPS])
def test_restarted_syncer_remembers_an_unrepaired_average(world, checkpoint, monkeypatch, is_killed, num_repair_steps):
    monkeypatch.setattr(rivals, "num_repair_steps", lambda *_: num_repair_steps)
    model, record = checkpoint
    learner = join(world, copy.deepcopy(model), record)
    assert learner.drain("preempted", 60)
    learner.close()
    if is_killed:
        world.kill_syncer()
    else:
        world.syncer.stop()
        world.join()
    world.restart_syncer()
    assert join(world, copy.deepcopy(model), record).finish()
    world.join()
    assert is_incomplete(world.directory.load_status()) == bool(num_repair_steps)


def test_steps_are_reported_as_lost_if_the_script_does_not_load_their_weights(world, checkpoint):
    with pytest.warns(DiLoCoWarning, match=f"holds about {STEPS} steps .* did not resume from it"):
        learner = join(world, make_model(), checkpoint[1])
    assert (learner.global_step, learner.is_checkpoint_ahead) == (0, True)
    learner.close()
    world.kill_syncer()
    world.restart_syncer()
    world.syncer.stop()
    world.join()
    assert tokens(world) == (0, STEPS * TOKENS)


def test_learner_that_has_missed_a_stop_does_not_end_the_resumed_run(world):
    models = [make_model(), make_model()]
    stopped, laptop = (join(world, model, learner_id=who) for who, model in enumerate(models))
    stopped.leave("stopped", permanently=False)
    wait_until(lambda: world.tape("leave"), "the goodbye")
    StopRequest(world.directory.path).write(0)
    world.join()
    wait_until(lambda: not laptop._exchange.state.link.is_up, "the disconnection")
    laptop._exchange.state.suspended_until = None  # it has slept through the request
    train(laptop, models[1])
    world.restart_syncer()
    world.start(laptop.finish)
    wait_until(lambda: laptop.global_step < STEPS, "its clock to be set back")
    wait_until(lambda: len(world.tape("round")) == 2, "the merges of its steps")
    resumed = join(world, models[0])
    assert resumed.global_step < 4
    train(resumed, models[0])
    assert resumed.finish()
    world.join()
    assert tokens(world) == (STEPS * TOKENS, 0)


def test_run_waits_for_the_checkpoints_of_all_learners_and_averages_them(world):
    models = [make_model(), make_model()]
    learners = [join(world, model, learner_id=who) for who, model in enumerate(models)]
    kill_syncer(world, *learners)
    for learner, model, change in zip(learners, models, (0.01, 0.02), strict=True):
        train(learner, model, change)
        learner.close()
    world.restart_syncer()
    world.start(join(world, copy.deepcopy(models[0]), learners[0].work_record()).finish)
    wait_until(lambda: len(world.tape("round")) >= 2, "the merges of the first checkpoint")
    assert join(world, copy.deepcopy(models[1]), learners[1].work_record(), learner_id=1).finish()
    world.join()
    torch.testing.assert_close(parameters(world.models[0]), (parameters(models[0]) + parameters(models[1])) / 2)


def test_schedule_continues_from_a_checkpoint_of_an_outage(tmp_path):
    total_tokens = 1_000_000
    world = RestartWorld(tmp_path, num_fragments=2, sync_every=4, wire_format="fp32", total_tokens=total_tokens)
    try:
        model = make_model()
        learner = join(world, model)
        state = learner._exchange.state
        wait_until(lambda: learner.step(tokens=TOKENS) and state.schedule.progress_per_step, "the run's speed")
        kill_syncer(world, learner)
        train(learner, model)
        record = learner.work_record()
        learner.close()
        world.restart_syncer()
        resumed = join(world, copy.deepcopy(model), record)
        progress = resumed._exchange.state.schedule.progress
        resumed.close()
        assert progress * total_tokens == pytest.approx(state.counters.tokens, abs=TOKENS)
    finally:
        world.syncer.stop()
        world.join()


@pytest.mark.parametrize(
    ("last_update_id", "num_steps"), [("", 2), ("other/3.1", 2), ("own/1.9", 2), ("own/1.10", 5), ("own/2.1", 9)]
)
def test_last_merged_update_shows_which_saved_steps_are_merged(last_update_id, num_steps):
    fragment = SavedFragment(Work(2, 20), SentWork((1, 10), Work(5, 50)), diverged_at=2)
    saved = SavedWork("own", "run/0/40", 9, Work(9, 90), 0.0, 1.0, (fragment,))
    assert saved.accounted(0, last_update_id) == Work(num_steps, 10 * num_steps)
