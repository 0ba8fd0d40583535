"""Tests that an update counts by its share of the work, whichever round it falls into."""

import itertools
from pathlib import Path

import pytest
import torch

from hf_diloco import SyncerConfig
from hf_diloco.algorithm.divergence import is_too_far_apart
from hf_diloco.storage.resume_command import RunCommands
from hf_diloco.syncer.merge.unrepaired import warn_if_unrepaired
from hf_diloco.syncer.status.builder import _while_running
from hf_diloco.syncer.status.completeness import is_incomplete
from hf_diloco.syncer.status.shortfall import wrong_model_lines
from hf_diloco.tools.simulate.virtual_network import Speed
from hf_diloco.tools.simulate.virtual_run import VirtualRun

pytestmark = pytest.mark.fast

PLAIN = {"merge": "average", "outer_momentum": 0.0, "sync_every": 8}


class Walker:
    """A model of one fragment, in which each step adds ``stride`` to every parameter."""

    shapes = {"bias": (2,)}  # noqa: RUF012

    def __init__(self, stride=1.0, num_tokens=10):
        self.value = torch.zeros(2)
        self.highest = 0.0
        self._stride, self._num_tokens = stride, num_tokens

    def begin_step(self, global_step):
        self.highest = max(self.highest, float(self.value[0]))

    def end_step(self):
        self.value += self._stride
        return self._num_tokens

    def read(self, fragment):
        return self.value.clone()

    def add_(self, fragment, correction):
        self.value += correction

    def write_(self, fragment, value):
        self.value = value.clone()


def start(models, speeds=None, total_steps=100, **settings):
    """Return a run, and the list that receives its merges."""
    config = SyncerConfig(total_steps=total_steps, wire_format="fp32", expected_learners=len(models), **settings)
    merges = []

    def record(kind, **fields):
        if kind == "round":
            merges.append(fields)

    return VirtualRun(config, models, speeds or [Speed()] * len(models), record), merges


def final_value(run):
    run.run()
    return float(run.state.published[0][0])


@pytest.mark.parametrize(("on_arrival", "weights"), [("carry", 2), ("overwrite", 16)])
def test_weight_grows_with_the_root_of_the_batch_except_under_the_papers_rule(on_arrival, weights):
    run, merges = start([Walker(num_tokens=40), Walker()], total_steps=20, on_arrival=on_arrival, **PLAIN)
    run.run()
    large, small = merges[0]["participants"]
    assert large["weight"] / small["weight"] == weights
    assert (merges[0].get("shares") is None) == (on_arrival == "overwrite")


def test_partial_merges_add_up_to_joint_ones():
    speeds = [Speed(jitter=0.3)] * 2
    joint, _ = start([Walker(1.0), Walker(2.0)], speeds, total_steps=30, **PLAIN)
    partial, _ = start([Walker(1.0), Walker(2.0)], speeds, total_steps=30, max_grace_seconds=0, **PLAIN)
    assert final_value(partial) == pytest.approx(final_value(joint), rel=0.1)
    assert partial.participants[1] >= 3


def test_lone_update_keeps_the_momentum_and_takes_a_part_of_the_step():
    run, merges = start([Walker() for _ in range(4)], sync_every=8, max_grace_seconds=0)
    run.run(until=20)
    assert [tuple(merge["shares"]) for merge in merges] == [pytest.approx((4, 0.5, 0))] * 2
    assert "momentum" in run.state.live_tensors(0)


@pytest.mark.parametrize("returns", [*itertools.permutations([104, 106, 108]), (104, 104, 104)])
def test_outage_ends_in_the_mean_of_the_models_in_any_order_of_return(returns):
    run, _ = start([Walker(1.0, 30), Walker(1.5), Walker(2.0)], link_timeout_seconds=200)
    run.run(until=1.5)  # before the first merge
    for learner_id, seconds in enumerate(returns):
        run.cut(learner_id, seconds)
    assert final_value(run) == pytest.approx(100 * (3 * 1.0 + 1.5 + 2.0) / 5)


class TwoFragments(Walker):
    def read(self, fragment):
        return self.value[fragment.index, None].clone()

    def add_(self, fragment, correction):
        self.value[fragment.index, None] += correction

    def write_(self, fragment, value):
        self.value[fragment.index, None] = value


@pytest.mark.parametrize(
    ("num_steps", "delay", "num_tokens", "stride", "lost"),
    [
        (190, 0, 10, 1.5, 0),
        (210, 0, 10, 1.0, 2100),
        (210, 0, 19, 1.0, 3990),
        (210, 0, 20, 2.0, 2100),
        (210, 5, 15, 1.0, 3150),
        (210, 5, 25, 1.0, 5250),
    ],
)
def test_run_ends_with_one_of_two_models_that_were_long_apart(num_steps, delay, num_tokens, stride, lost):
    models = [TwoFragments(1.0), TwoFragments(2.0, num_tokens)]
    run, _ = start(models, total_steps=num_steps + delay, num_fragments=2, link_timeout_seconds=400)
    run.run(until=1.5)
    run.cut(0, num_steps + 4 - 2 * delay)  # with a delay, it is merged before the other returns
    run.cut(1, num_steps + 4 + delay)
    run.run()
    assert run.state.tensors()["bias"].tolist() == pytest.approx([stride * (num_steps + delay)] * 2, rel=0.03)
    assert run.syncer.ledger.tokens.lost == pytest.approx(lost, rel=0.03)


@pytest.mark.parametrize(
    ("num_tokens", "num_steps", "is_averaged"), [(10, 305, False), (10, 330, True), (30, 250, False), (30, 280, True)]
)
def test_model_is_averaged_only_if_its_own_work_leaves_time_to_repair_that(num_tokens, num_steps, is_averaged):
    """The average needs 105 steps. The tokens of the returning learner bring the end up to twice as near."""
    total_tokens = num_steps * (10 + num_tokens)
    run, _ = start([Walker(), Walker(num_tokens=num_tokens)], total_steps=None, total_tokens=total_tokens, **PLAIN)
    run.run(until=1.5)
    run.cut(1, 210)
    run.run()
    tokens = run.syncer.ledger.tokens
    assert run.syncer.view.repaired_at <= run.outer_step
    assert tokens.lost == (0 if is_averaged else pytest.approx(210 * num_tokens, rel=0.05))
    assert tokens.merged >= 0.99 * total_tokens


@pytest.mark.parametrize(("total_steps", "share"), [(110, 1 / 5), (140, 1 / 3)])
def test_model_with_half_the_steps_counts_less_if_the_run_cannot_make_up_for_them(total_steps, share):
    """The slow learner returns near step 85, with 40 steps against 80, so its share is 40 / (40 + 80).

    If fewer than the 40 missing steps are left, its tokens count half, which gives 20 / (20 + 80).
    """
    run, merges = start([Walker(), Walker()], [Speed(), Speed(step_seconds=2)], total_steps, **PLAIN)
    run.run(until=2.5)
    run.cut(1, 80)
    run.run()
    assert max(merge["shares"][2] for merge in merges) == pytest.approx(share, abs=0.03)


def after_long_absence():
    """Return a run that is far from its end, and to which a learner with twice the stride is about to return."""
    run, _ = start([Walker(1.0), Walker(2.0)], total_steps=1000, outer_boost=0, **PLAIN)
    run.run(until=1.5)
    run.cut(1, 220)
    run.run(until=221)
    return run


def test_stop_does_not_average_models_that_were_long_apart():
    run = after_long_absence()
    run.syncer.rounds.members.suspended_until = 300
    run.run(until=235)
    assert run.state.published[0][0] < 250
    assert run.syncer.ledger.tokens.lost >= 2200


def test_stop_warns_until_training_has_repaired_an_average(caplog):
    run = after_long_absence()
    for until, warns in (320, True), (345, False):
        run.run(until=until)
        caplog.clear()
        warn_if_unrepaired(run.syncer.view, run.syncer.directory, run.syncer.tape)
        assert ("recent average" in caplog.text) == warns


@pytest.mark.parametrize(("until", "expected"), [(240, True), (345, False)])
def test_run_that_ends_early_is_incomplete_until_training_has_repaired_an_average(until, expected):
    run = after_long_absence()
    run.run(until=until)
    run.syncer.save()
    status = _while_running(run.syncer, run.now)
    status.state, status.stopped_early = "finished", True
    assert is_incomplete(status) == expected
    assert ("To repair the model" in " ".join(wrong_model_lines(status, RunCommands(Path(), "host:1")))) == expected


def test_warning_of_an_average_names_the_last_checkpoint_before_it(caplog):
    run = after_long_absence()
    step_before = run.state.versions[0].outer_step
    run.syncer.checkpointer.write_complete({}, run.syncer.catalog.scale)
    run.run(until=240)
    run.syncer.save()
    assert caplog.text.rstrip().endswith(f"--checkpoint {step_before}")


@pytest.mark.parametrize(
    ("steps", "expected"), [((500, 501, 250), True), ((501, 501, 0), False), ((0, 501, 251), False)]
)
def test_average_is_kept_after_enough_training_together_or_with_enough_left(steps, expected):
    assert is_too_far_apart(*steps) == expected


@pytest.mark.parametrize("absences", [[70], [60, 70], [50, 60, 70]])
def test_progress_during_an_absence_is_not_applied_twice(absences):
    models = [Walker() for _ in range(3)]
    run, merges = start(models, sync_every=8, outer_boost=0)
    run.run(until=12)
    for learner_id, seconds in enumerate(absences):
        run.cut(learner_id, seconds)
    assert final_value(run) == pytest.approx(100, abs=1)
    assert max(model.highest for model in models) <= 101
    assert sum(one["steps"] for merge in merges for one in merge["participants"]) == 300


def test_steps_after_a_reset_are_merged_although_only_the_final_round_is_left():
    models = [Walker(), Walker()]
    run, merges = start(models, total_steps=22, **PLAIN)
    run.at(12, lambda: models[1].value.fill_(torch.nan))
    run.run()
    assert [verdict.action for _, verdict in run.verdicts] == ["reset", "reject"]
    assert [(one["learner_id"], one["at_step"]) for one in merges[-1]["participants"]] == [(1, 22)]


def test_slow_link_is_not_mistaken_for_an_absence():
    run, merges = start([Walker(), Walker()], [Speed(link_seconds=12)] * 2, total_steps=400)
    run.run()
    assert len(merges) > 6
    assert not any(merge["shares"][2] for merge in merges)


def test_slow_learner_does_not_delay_the_early_merges():
    alone, _ = start([Walker()])
    both, merges = start([Walker(), Walker()], [Speed(), Speed(step_seconds=8.3)])
    for run in (alone, both):
        run.run()
    assert both.participants.total() >= 0.75 * alone.participants.total()
    assert sum(one["steps"] for merge in merges for one in merge["participants"] if one["learner_id"]) >= 12


def test_learner_with_a_saturated_uplink_is_merged_without_delaying_the_early_merges():
    speeds = [Speed(step_seconds=20), Speed(step_seconds=25), Speed(step_seconds=40, upload_bytes_per_second=8 / 110)]
    run, merges = start([Walker() for _ in speeds], speeds, total_steps=90)
    run.run()
    alone, _ = start([Walker(), Walker()], speeds[:2], total_steps=90)
    alone.run()
    assert len(merges) >= 0.9 * alone.participants.total()
    slow = [one for merge in merges for one in merge["participants"] if one["learner_id"] == 2]
    assert sum(one["steps"] for one in slow) == run.processes[2].state.counters.steps >= 39
    assert run.saved_at <= alone.saved_at  # it stops two uploads before the end of its 45 steps
    assert max(one["steps"] for one in slow) <= 12
