"""Tests for the `linger_seconds`, `local_mix`, `max_open_rounds` and `sync_every` settings."""

import threading

import pytest
import torch
from in_process_world import World, parameters, train
from support.children import DEADLINE_SECONDS, wait_until

from hf_diloco import SyncerConfig
from hf_diloco.errors import ConfigError
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.protocol.syncer.rounds import Rounds
from hf_diloco.protocol.syncer.transfers.flow import Flow
from hf_diloco.syncer.service import Syncer

pytestmark = pytest.mark.fast


def test_late_learner_gets_final_model_before_syncer_exits(tmp_path):
    exported = threading.Event()

    class Observed(Syncer):
        def run(self):
            super().run(exported.set)

    models = []
    for learner_ids in ([0, 1], [2]):  # the second syncer is started on the finished run
        exported.clear()
        world = World(tmp_path, syncer_class=Observed, num_fragments=2, sync_every=4, linger_seconds=3600)
        try:
            for learner_id in learner_ids:
                assert learner_id == 0 or exported.wait(DEADLINE_SECONDS)
                train(world, learner_id, steps=12)
                models.append(parameters(world.models[learner_id]))
        finally:
            world.syncer.stop()
        world.join()
        assert world.tape("finish")[-1]["stopped"] is False
    assert all(torch.equal(model, models[0]) for model in models)


def test_local_mix_applies_only_during_training(tmp_path, monkeypatch):
    write, mixes = ModelParameters.write_, []

    def observed(self, fragment, value, local_mix=0.0):
        def flat():
            return torch.cat([world.models[0].get_parameter(name).detach().flatten() for name in fragment.names])

        expected = local_mix * flat() + (1 - local_mix) * value
        write(self, fragment, value, local_mix)
        torch.testing.assert_close(flat(), expected)
        mixes.append(local_mix)

    monkeypatch.setattr(ModelParameters, "write_", observed)
    world = World(
        tmp_path,
        num_fragments=1,
        sync_every=4,
        on_arrival="overwrite",
        local_mix=0.25,
        outer_lr=0.5,
        wire_format="fp32",
    )
    world.start(train, world, 0, steps=20)
    world.join()
    assert 0.25 in mixes
    torch.testing.assert_close(dict(world.models[0].named_parameters()), world.syncer.model()[0], rtol=0, atol=0)


def test_local_mix_requires_overwrite_mode():
    with pytest.raises(ConfigError, match=r"local_mix=0\.5.*on_arrival"):
        SyncerConfig(local_mix=0.5)


@pytest.mark.parametrize("limit", [1, 12])
def test_max_open_rounds_limits_concurrent_merges(limit):
    config = SyncerConfig(max_open_rounds=limit)
    assert Flow(config, Rounds(config).members).max_open_rounds() == limit


def test_status_shows_the_short_interval_of_the_early_merges(tmp_path):
    world = World(tmp_path, num_fragments=1)

    def await_short_interval():
        wait_until(lambda: world.syncer.status()["learners"][0]["sync_every"] <= 12, "a short interval")

    world.start(train, world, 0, steps=13, at={12: await_short_interval})
    world.join()
    assert world.syncer.status()["sync_every"] == 24
