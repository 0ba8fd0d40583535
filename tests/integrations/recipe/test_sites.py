"""Sites that count the epochs of their own undistributed data take all of their steps."""

import threading
from dataclasses import replace

import pytest
from support.children import DEADLINE_SECONDS, wait_until
from trainers import make_data, make_trainer, plugin
from transformers import TrainerCallback

from hf_diloco import DiLoCoCallback
from hf_diloco.storage.saved_run import latest_run, read_history
from hf_diloco.storage.status_file import LearnerStatus, Status
from hf_diloco.syncer.status.accounting import Ledger
from hf_diloco.syncer.status.completeness import is_incomplete
from hf_diloco.syncer.status.shortfall import left_out_lines

pytestmark = pytest.mark.fast

NUM_STEPS = 24


class Lags(TrainerCallback):
    """Pauses after its first step until the other site has taken its last one, and records its rates."""

    def __init__(self, run):
        self.rates, self.notes, self.has_stepped, self._run = [], [], threading.Event(), run

    def on_optimizer_step(self, args, state, control, optimizer, **kwargs):
        self.rates.append(optimizer.param_groups[0]["lr"])

    def on_step_begin(self, args, state, control, **kwargs):
        if state.global_step == 1:
            self.has_stepped.set()
            wait_until(lambda: any(row.finished for row in self._run.directory.load_status().learners), "the other")
            self.notes = self._run.directory.load_status().waits
        elif state.global_step == NUM_STEPS - 1:
            wait_until(lambda: self._run.directory.load_status().learners[1].own_steps[0] > 3, "a merge")


class Follows(TrainerCallback):
    def __init__(self, event):
        self._event = event

    def on_train_begin(self, args, state, control, **kwargs):
        assert self._event.wait(DEADLINE_SECONDS)


def site(run, learner_id, callback):
    settings = {"link": lambda: run.hub.connect(learner_id), "distribute_data": False}
    length = {"max_steps": -1, "num_train_epochs": 1, "logging_steps": 100}
    trainer = make_trainer(run.path, DiLoCoCallback(plugin(learner_id), **settings), callback, **length)
    trainer.train_dataset = make_data(2 * 4 * NUM_STEPS).shard(2, learner_id)
    return trainer


def test_run_waits_for_a_slow_site_which_keeps_its_own_schedule(run, monkeypatch):
    monkeypatch.setenv("HF_DILOCO_OWN_DATA", "1")
    run = run(expected_learners=2)
    lags = Lags(run)
    run.train(site(run, 0, Follows(lags.has_stepped)), site(run, 1, lags))
    status = run.directory.load_status()
    assert [row.own_steps for row in status.learners] == [(NUM_STEPS, NUM_STEPS)] * 2
    assert not is_incomplete(status)
    assert (1, "continuation") in [(wait.learner_id, wait.reason) for wait in lags.notes]
    shares = [rate / lags.rates[0] for rate in lags.rates]
    assert shares == pytest.approx([1 - step / NUM_STEPS for step in range(NUM_STEPS)])

    # The tape alone gives the same facts as the last checkpoint.
    history, ledger = read_history(run.directory.tape), Ledger(3)
    facts = latest_run(run.directory).facts
    ledger.restore(replace(facts, accounts=[]), history, history.merges)
    assert [row.own_steps for row in ledger.status({}, 0.0).learners] == [(NUM_STEPS, NUM_STEPS)] * 2


@pytest.mark.parametrize(("num_done", "is_short"), [(94, True), (95, False)])
@pytest.mark.parametrize("state", ["absent", "left"])
def test_site_is_judged_by_its_merged_steps_whether_or_not_a_syncer_saw_it_finish(num_done, is_short, state):
    def status(global_step):
        small = LearnerStatus(learner_id=1, state=state, global_step=global_step, own_steps=(num_done, 100))
        large = LearnerStatus(state="left", finished=True, global_step=400, own_steps=(400, 400), tokens_merged=500)
        length = {"outer_step": 400, "total_steps": 400, "progress": 1.0, "tokens_planned": 800}
        return Status(state="finished", learners=[large, small], **length)

    assert is_incomplete(status(400)) == bool(left_out_lines(status(400))) == is_short
    assert is_incomplete(status(100)) == (is_short and state == "absent"), "a script may leave early by choice"
