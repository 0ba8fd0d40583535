"""Tests that a run adds the parameters that its scripts unfreeze to its layout, and keeps them through its faults."""

from contextlib import nullcontext

import pytest
import torch
from in_process_world import make_model, parameters
from ranked import RankedLearner
from safetensors.torch import load_file
from stored_world import StoredWorld
from support.children import wait_until
from torch import nn

from hf_diloco.errors import DiLoCoWarning, LearnerRefusedError
from hf_diloco.protocol.messages import NeedBestPart
from hf_diloco.storage.global_model.published import PublishedTensors
from hf_diloco.storage.saved_run import latest_run
from hf_diloco.storage.tape import read_tape
from hf_diloco.syncer import service
from hf_diloco.syncer.export.best_parts import read_part
from hf_diloco.tools.report.timeline import IncidentKind, Timeline

pytestmark = pytest.mark.fast

BODY = ["0.bias", "0.weight"]


class Script:
    """A model whose first layer is frozen, and an optimizer that holds all parameters. The test takes its steps."""

    def __init__(self, world, learner_id=0, *, is_frozen=True, state=None, **options):
        self.model = make_model()
        self.model.mark = nn.Parameter(torch.zeros(4), requires_grad=not is_frozen)
        self.model[0].requires_grad_(not is_frozen)
        self.model.load_state_dict(state or {}, strict=False)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.02)
        self.generator = torch.Generator().manual_seed(learner_id)
        self.num_steps = 0
        self.world = world
        if world is not None:
            self.learner = world.learner(learner_id, model=self.model, steps=10**5, optimizer=self.optimizer, **options)
            assert self.learner.join()

    def step(self, mark=None):
        """Take a step. Only the steps with a ``mark`` change that value of the parameter ``mark``."""
        inputs = torch.randn(8, 4, generator=self.generator)
        loss = nn.functional.mse_loss(self.model(inputs), inputs[:, :2] * 2)
        (loss if mark is None else loss - self.model.mark[mark]).backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.num_steps += 1
        if self.world is not None:
            self.learner.step(tokens=8)


@pytest.fixture
def start(tmp_path, request):
    def make(**settings):
        world = StoredWorld(tmp_path, **{"num_fragments": 2, "sync_every": 3, "syncer_shards": 1, **settings})
        request.addfinalizer(world.kill_shards)
        request.addfinalizer(world.stop_syncer)
        return world

    return make


def train_until(condition, *scripts):
    def step():
        assert not scripts[0].world.failures
        for script in scripts:
            script.step()
        return condition()

    wait_until(step, "the run to get there")


def train_through_merges(*scripts, incarnation):
    """Train until a syncer has merged each fragment of each learner."""
    world = scripts[0].world
    num_earlier = len(world.tape("round"))

    def is_merged():
        rounds = [line for line in world.tape("round")[num_earlier:] if line["version"][0] == incarnation]
        merged = {(line["fragment_index"], one["learner_id"]) for line in rounds for one in line["participants"]}
        return len(merged) == world.settings["num_fragments"] * len(scripts)

    train_until(is_merged, *scripts)


def finish(*scripts):
    """End the run, and check that all learners hold the exported model and have all of their steps in it."""
    world = scripts[0].world
    for script in scripts:
        world.start(script.learner.finish)
    world.join()
    exported = load_file(world.directory.model / "model.safetensors")
    rows = world.accounts()
    for script in scripts:
        torch.testing.assert_close(script.model.state_dict(), exported, rtol=0, atol=0)
        assert rows[script.learner.learner_id]["tokens_merged"] == 8 * script.num_steps
    assert not [line for line in world.tape("refusal") if line.get("update_id")]
    return exported


def added(world):
    return [line["names"] for line in world.tape("layout_extended")]


@pytest.mark.parametrize(("seed", "syncer_shards"), [(None, 1), (1, 1), (2, 2)])
def test_one_learner_equals_plain_training_through_two_additions(start, seed, syncer_shards):
    world = start(seed=seed, syncer_shards=syncer_shards, wire_format="fp32")
    script = Script(world)
    train_through_merges(script, incarnation=1)
    first = script.num_steps
    script.model[0].requires_grad_(True)
    train_through_merges(script, incarnation=2)
    last = script.num_steps
    script.model.mark.requires_grad_(True)
    script.step(mark=0)  # The run's last step is the only one that trains it.
    finish(script)

    plain = Script(None)
    for step in range(last + 1):
        plain.model[0].requires_grad_(step >= first)
        plain.model.mark.requires_grad_(step == last)
        plain.step(mark=0 if step == last else None)
    torch.testing.assert_close(parameters(script.model), parameters(plain.model), rtol=0, atol=1e-5)
    assert added(world) == [BODY, ["mark"]]
    assert latest_run(world.directory).facts.num_restarts == 0
    incidents = Timeline().read(read_tape(world.directory.tape)).incidents
    assert [(one.what, one.tokens_lost) for one in incidents] == [(IncidentKind.STOPPED, 0)] * 2


def test_update_that_was_merged_just_before_an_addition_counts_once(start):
    world = start(wire_format="fp32")
    script = Script(world)
    train_through_merges(script, incarnation=1)
    num_rounds = len(world.tape("round"))
    send = world.hub.send
    world.hub.send = lambda ids, message, payload=None: payload is None and send(ids, message)  # No merge arrives.
    train_until(lambda: len(world.tape("round")) > num_rounds, script)
    first = script.num_steps
    script.model[0].requires_grad_(True)
    world.hub.cut(0)
    world.hub.send = send
    script.step()
    world.hub.heal(0)
    train_through_merges(script, incarnation=2)
    finish(script)

    plain = Script(None)
    for step in range(script.num_steps):
        plain.model[0].requires_grad_(step >= first)
        plain.step()
    torch.testing.assert_close(parameters(script.model), parameters(plain.model), rtol=0, atol=1e-5)


def test_learners_unfreeze_at_different_times_and_others_join_after_a_crash(start):
    world = start()
    early, late = Script(world, 0), Script(world, 1)
    train_through_merges(early, late, incarnation=1)
    early.model.requires_grad_(True)
    early.step(mark=0)
    train_through_merges(early, late, incarnation=2)
    train_until(lambda: late.model.mark[0] > 0, early, late)  # It follows the run while its own layers are frozen.
    late.model.requires_grad_(True)
    late.step(mark=1)
    train_through_merges(early, late, incarnation=2)

    world.kill_syncer()
    world.resume()
    new = Script(world, 2)
    resumed = Script(world, 3, is_frozen=False, resumed_at=5)  # Its script has unfrozen before its first step.
    new.model.requires_grad_(True)
    for mark, script in enumerate((new, resumed), 2):
        assert script.model.mark[0] > 0
        script.step(mark)
    train_through_merges(early, late, new, resumed, incarnation=3)
    exported = finish(early, late, new, resumed)
    assert (exported["mark"] > 0).all()
    assert added(world) == [[*BODY, "mark"]]


def test_all_ranks_of_a_learner_extend_their_fragments(start):
    def unfreeze(rank):
        return lambda learner: learner.models[rank].requires_grad_(True)

    world = start()
    at = {(rank, 10): unfreeze(rank) for rank in range(2)}
    learner = RankedLearner(world, 0, steps=40, make=lambda: Script(None).model[:], at=at).start()
    world.join()
    learner.check_ranks_agree()
    assert learner.ended == ["finished"] * 2
    assert added(world) == [BODY]
    weight = latest_run(world.directory).tensors()["0.weight"]
    assert weight.equal(learner.models[1][0].weight)
    assert not weight.equal(make_model()[0].weight)


def test_only_a_resumed_script_may_begin_with_more_trainable_parameters(start):
    world = start()
    first = Script(world, 0)
    train_through_merges(first, incarnation=1)
    with pytest.raises(LearnerRefusedError, match=r"the learner trains '0\.bias'"):
        Script(world, 1, is_frozen=False)
    del world.models[1]
    assert not added(world)
    resumed = Script(world, 2, is_frozen=False, resumed_at=1)
    resumed.step(mark=2)
    assert finish(first, resumed)["mark"][2] > 0


@pytest.mark.parametrize("is_added", [True, False])
def test_unmerged_steps_of_a_checkpoint_are_merged_whole_or_not_at_all(start, is_added):
    world = start(wire_format="fp32")
    script = Script(world)
    if is_added:
        script.model.requires_grad_(True)
    train_through_merges(script, incarnation=1 + is_added)
    world.kill_syncer()
    wait_until(lambda: not script.learner._exchange.state.link.is_up, "the learner to notice")
    script.model.requires_grad_(True)
    for _ in range(40):
        script.step(mark=0)
    record = script.learner.work_record()
    script.learner.close()

    world.resume()
    with nullcontext() if is_added else pytest.warns(DiLoCoWarning, match="They are lost"):
        restarted = Script(world, state=script.model.state_dict(), work_record=record)
    assert restarted.learner.finish()
    world.join()
    assert restarted.model.mark[0].item() == pytest.approx(40 * 0.02 * is_added)
    assert (world.accounts()[0]["tokens_lost"] == 0) == is_added


def test_model_from_before_an_addition_is_served_in_the_present_layout(start):
    world = start(keep_checkpoints=100)
    script = Script(world)
    train_through_merges(script, incarnation=1)
    script.model.requires_grad_(True)
    train_through_merges(script, incarnation=2)
    finish(script)
    saved = latest_run(world.directory)
    catalog, layout = saved.catalog(), saved.run_spec.layout
    initial = next(one.weights.digest for one in catalog.stored if one.outer_step == 0)
    parts = [read_part(catalog, layout, NeedBestPart(digest=initial, fragment_index=index)) for index in range(2)]
    served = PublishedTensors(layout, lambda index: parts[index].view(torch.float32))
    torch.testing.assert_close(dict(served), dict(Script(None).model.named_parameters()), rtol=0, atol=0)


def test_rollback_freezes_the_parameters_again(start):
    world = start(keep_checkpoints=100)
    script = Script(world)
    train_through_merges(script, incarnation=1)
    script.model.requires_grad_(True)
    train_through_merges(script, incarnation=2)
    script.learner.close()
    world.stop_syncer()

    world.resume(go_back_to=0)
    assert latest_run(world.directory).run_spec.layout.shapes.keys() == {"2.bias", "2.weight"}
    again = Script(world)
    assert torch.equal(parameters(again.model), parameters(Script(None).model))
    train_through_merges(again, incarnation=3)
    again.model[0].requires_grad_(True)
    train_through_merges(again, incarnation=4)
    assert not finish(again)["0.weight"].equal(make_model()[0].weight)
    assert added(world) == [[*BODY, "mark"], BODY]


def test_syncer_that_dies_during_an_addition_makes_it_after_its_restart(start, monkeypatch):
    def die(*_):
        monkeypatch.undo()
        raise SystemExit

    monkeypatch.setattr(service, "save_with_additions", die)
    world = start()
    script = Script(world)
    script.model.requires_grad_(True)
    script.step(mark=0)
    wait_until(lambda: world.died, "the crash")
    world.resume()
    assert finish(script)["mark"][0] > 0


def test_addition_that_exceeds_the_memory_of_the_syncer_is_refused(start, monkeypatch):
    world = start()
    script = Script(world)
    monkeypatch.setattr("hf_diloco.syncer.shards.capacity.memory_limit_bytes", lambda: 200)
    script.model.requires_grad_(True)
    with pytest.raises(LearnerRefusedError, match=r"cannot train what its script has unfrozen.*memory"):
        train_until(lambda: False, script)
    script.learner.close()
    assert not added(world)
    assert not world.tape("round")
