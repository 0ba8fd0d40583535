"""Tests that a learner with different frozen weights loads the syncer's copy, or is rejected if there is none."""

import threading

import pytest
import torch
from in_process_world import RestartWorld, World, make_model, train, wait_for_merges
from peft import LoraConfig, get_peft_model
from ranked import RankedLearner
from support.children import wait_until
from torch import nn

from hf_diloco.errors import LearnerRefusedError

pytestmark = pytest.mark.fast


def frozen_model(value):
    model = make_model(frozen=value)
    model[0].bias.requires_grad_(False).fill_(value)
    return model


def auxiliary(model):
    return model[0].bias.unique().item(), model.scale.item()


@pytest.mark.parametrize(("resumed_at", "expected"), [(0, (1, 1)), (3, (1, 2))], ids=["new", "resumed"])
def test_late_learner_loads_frozen_weights_from_syncer(tmp_path, caplog, resumed_at, expected):
    """The syncer's copy must survive a restart. A resumed learner still keeps the buffers from its own checkpoint."""
    world = RestartWorld(tmp_path, num_fragments=2, sync_every=4)
    done = threading.Event()
    world.start(train, world, 0, model=frozen_model(1.0), steps=10_000, until=done)
    wait_for_merges(world, 1)
    world.kill_syncer()
    world.restart_syncer()
    late = world.learner(1, model=frozen_model(2.0), steps=10_000, resumed_at=resumed_at)
    assert late.join()
    assert auxiliary(world.models[1]) == expected
    assert "differ from the first learner's and take its values (the first: '0.bias')" in caplog.text
    late.leave("done")
    done.set()
    world.join()


def test_resumed_learner_does_not_keep_a_buffer_with_nan(tmp_path):
    world = World(tmp_path, num_fragments=2, sync_every=4)
    done = threading.Event()
    world.start(train, world, 0, model=make_model(frozen=1.0), steps=10_000, until=done)
    wait_for_merges(world, 1)
    run = world.syncer._run
    run_key = run.ancestry.run_key(run.run_spec.length.amount, 0)
    late = world.learner(1, model=make_model(frozen=torch.nan), steps=10_000, resumed_at=3, resumed_from=run_key)
    assert late.join()
    assert world.models[1].scale.item() == 1
    late.leave("done")
    done.set()
    world.join()


def test_all_ranks_load_frozen_weights_from_syncer(tmp_path):
    world = World(tmp_path, expected_learners=2, num_fragments=2, sync_every=4)
    world.start(train, world, 0, model=make_model(frozen=1.0))
    wait_until(lambda: world.tape("values"), "the initial values")
    ranked = RankedLearner(world, 1, make=lambda: make_model(frozen=2.0)).start()
    world.join()
    assert ranked.ended == ["finished"] * 2
    assert [model.scale.item() for model in ranked.models] == [1, 1]


def test_adapter_with_different_base_model_is_rejected(tmp_path):
    def adapted(seed):
        torch.manual_seed(seed)
        base = nn.ModuleDict({"layers": nn.ModuleList([nn.Linear(4, 4)])})
        return get_peft_model(base, LoraConfig(target_modules=["layers.0"]))

    world = World(tmp_path, num_fragments=2, sync_every=4)
    first = world.learner(0, model=adapted(0))
    first.join()
    refused = world.learner(1, model=adapted(1))
    with pytest.raises(LearnerRefusedError, match=r"frozen parameters or persistent buffers differ.*set_seed"):
        refused.join()
    refused.close()
    first.leave("done")
    world.syncer.stop()
    world.join()
