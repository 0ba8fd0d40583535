"""Tests that sites which count the epochs of their own undivided data train all of it, whichever joins first."""

from types import SimpleNamespace

import pytest
import torch
from support.children import wait_until
from test_attached_loop import NUM_EPOCHS, PER_EPOCH, Script, accelerator, assert_holds_global, epochs, linear
from trainers import Recorder, make_data, make_trainer, plugin

from hf_diloco import DiLoCoCallback
from hf_diloco.integrations.loop import attached

__all__ = ["accelerator"]

pytestmark = [
    pytest.mark.fast,
    pytest.mark.filterwarnings("ignore:This learner's epochs take 6 steps"),
    pytest.mark.filterwarnings("ignore:Learner . ran out of epochs"),
]


class Paced(Recorder):
    """Keeps a site from running ahead, which would make the other one skip steps."""

    def __init__(self, may_step):
        super().__init__()
        self._may_step = may_step

    def on_step_begin(self, args, state, control, **_):
        wait_until(self._may_step, "the other site")


@pytest.mark.parametrize("small_id", [0, 1])
def test_larger_site_trains_all_of_its_data(run, monkeypatch, small_id):
    monkeypatch.setenv("HF_DILOCO_OWN_DATA", "1")
    run = run(expected_learners=2)
    large = Recorder()
    small = Paced(lambda: len(large.batches) == run.syncer.status()["total_steps"] or run.errors)

    def site(learner_id, recorder, num_examples):
        callback = DiLoCoCallback(plugin(learner_id), link=lambda: run.hub.connect(learner_id), distribute_data=False)
        trainer = make_trainer(run.path, callback, recorder, max_steps=-1, num_train_epochs=1)
        trainer.train_dataset = make_data(num_examples)
        return trainer

    sites = {small_id: site(small_id, small, 24), 1 - small_id: site(1 - small_id, large, 80)}

    def join_second():
        wait_until(lambda: run.directory.tape.exists() and run.lines("join"), "the first site")
        sites[1].train()

    run.train(sites[0], SimpleNamespace(train=join_second))
    assert run.syncer.status()["total_steps"] == 20
    assert sum(map(len, large.batches)) == 80
    for trainer in sites.values():
        torch.testing.assert_close(trainer.model.state_dict(), run.syncer.model()[0], atol=0, rtol=0)


def test_loop_of_a_smaller_site_ends_with_the_global_model(run, accelerator, monkeypatch):
    monkeypatch.setenv("HF_DILOCO_OWN_DATA", "1")
    monkeypatch.setenv("HF_DILOCO_DISTRIBUTE_DATA", "0")
    run = run(expected_learners=2, start_timeout_seconds=0.01)
    large = Script(accelerator(run, length={"num_epochs": 2 * NUM_EPOCHS}), lambda one: linear(one, 36))
    next(iter(large.loader))
    small = Script(accelerator(run, learner_id=1))
    next(iter(small.loader))
    attached.loop_of(large.accelerator).training.member.shutdown.leave("the site is done")
    attached.loop_of(large.accelerator).detach()

    epochs(small)
    assert len(small.rates) == NUM_EPOCHS * PER_EPOCH
    assert attached.loop_of(small.accelerator).training.member.holds_global
    small.accelerator.end_training()
    assert_holds_global(run, small.model)
