"""Tests for comparing a learner's length and optimizer with those of the run."""

import itertools
import math
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from transformers import get_scheduler

import hf_diloco
from hf_diloco import SyncerConfig
from hf_diloco.errors import ConfigError
from hf_diloco.integrations.shared.training_spec import describe_training
from hf_diloco.protocol.data_records import DataSpec
from hf_diloco.protocol.messages import Hello
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.syncer.data.distribution import Distribution
from hf_diloco.syncer.history.extension import check_unit
from hf_diloco.syncer.learners.admission import JoinedRun, check_learner, stretch_of

pytestmark = pytest.mark.fast


def hello(
    steps=1000, epochs=None, *, distributes=True, schedule="linear", warmup=100, kind=torch.optim.AdamW, **options
):
    groups = [{"params": [torch.ones(1)]}, {"params": [torch.ones(1)], "weight_decay": 0.0}]
    optimizer = kind(groups, **{"lr": 3e-3, "weight_decay": 0.1, **options})
    return Hello(
        incarnation="a",
        host="",
        shapes=(("weight", (4, 4)),),
        constants_digest="",
        total_steps=steps,
        steps_from_epochs=epochs is not None,
        num_shards=None,
        library_version=hf_diloco.__version__,
        global_step=0,
        held=(),
        data=DataSpec("data", "random", 400, 8, num_epochs=epochs) if distributes else None,
        training=describe_training(optimizer, schedule and get_scheduler(schedule, optimizer, warmup, steps), steps),
    )


def check(first, second, *, awaits_stage=False, **settings):
    run_spec = RunSpec.from_first(SyncerConfig(**settings), 0, first)
    data = Distribution(run_spec, None, SimpleNamespace(record=lambda event: None))
    data.join(0, first, has_started=False)
    return check_learner(JoinedRun(run_spec, data, awaits_stage=awaits_stage), 1, second)


@pytest.mark.parametrize(
    ("first", "second", "reason"),
    [
        ((20_000,), (150, 3), "epochs end after 150 steps, but the run has 20000. Set max_steps=20000"),
        ((1000,), (1001,), "set to train 1001 steps, but the run has 1000"),
        ((100, 2), (150, 3), "3 epochs, but the run trains 2. Pass --epochs 2 to `hf-diloco join`"),
        ((100, 2), (100,), "sets a number of steps"),
    ],
)
def test_other_length_is_refused_unless_tokens_set_it(first, second, reason):
    assert reason in check(hello(*first), hello(*second)).rejection_reason
    assert check(hello(*first), hello(*second), total_tokens=10**6).rejection_reason is None


def test_one_refusal_names_every_difference():
    length, rate, schedule = check(hello(), hello(800, lr=6e-3, schedule="cosine")).rejection_reason.split("\nAlso: ")
    assert "--total-steps 800" in length
    assert "--lr-scale 2" in rate
    assert "is cosine, but the run's is linear" in schedule


@pytest.mark.parametrize("warmup", [100, 34], ids=["same steps", "same ratio"])
def test_other_batch_size_only_stretches_the_schedule(warmup):
    first, second = hello(1000, 2, distributes=False), hello(334, 2, distributes=False, warmup=warmup)
    admission = check(first, second)
    assert (admission.rejection_reason, admission.warnings) == (None, ())
    assert stretch_of(RunSpec.from_first(SyncerConfig(), 0, first), second) == 0.334


@pytest.mark.parametrize(
    ("change", "says", "may_begin_stage"),
    [
        ({"lr": 3e-4}, "rate is 0.0003, but the run's is 0.003", False),
        ({"lr": 3e-4}, "resume the run with --lr-scale 0.1, or else start a new run with another --run-dir", False),
        ({"weight_decay": 0.2}, "weight decay is 0.2, but the run's is 0.1", False),
        ({"weight_decay": 0.0}, "weight decay is 0, but the run's is 0.1", False),
        ({"kind": torch.optim.SGD}, "is SGD, but the run's is Adam with betas (0.9, 0.999)", False),
        ({"schedule": "cosine"}, "is cosine, but the run's is linear", True),
        ({"schedule": None}, "is none, but the run's is linear", True),
        ({"warmup": 0}, "is 0 steps, but the run's is 100 steps", True),
    ],
)
def test_other_optimizer_settings_are_refused(change, says, may_begin_stage):
    assert says in check(hello(), hello(**change)).rejection_reason
    assert (check(hello(), hello(**change), awaits_stage=True).rejection_reason is None) == may_begin_stage


def test_learner_that_has_kept_running_begins_no_stage():
    running = replace(hello(schedule="cosine"), global_step=7)
    assert "is cosine" in check(hello(), running, awaits_stage=True).rejection_reason


def restored(script, rate):
    """Return the greeting of a script whose checkpoint has restored ``rate``."""
    return replace(script, resumed_at=5, training=script.training._replace(peak_rates=(rate,)))


@pytest.mark.parametrize("awaits_stage", [False, True])
def test_checkpoint_does_not_hide_an_edited_rate(awaits_stage):
    edited = restored(hello(lr=3e-4), 3e-3)
    assert "--lr-scale 0.1" in check(hello(), edited, awaits_stage=awaits_stage).rejection_reason


@pytest.mark.parametrize(
    ("first", "second", "factor"),
    [(hello(), restored(hello(), 1e-3), 3), (restored(hello(), 1e-3), hello(), 1 / 3)],
    ids=["learner", "run"],
)
def test_unedited_script_uses_the_rate_of_the_run_whichever_has_resumed(first, second, factor):
    admission = check(first, second)
    assert (admission.rejection_reason, admission.adaptation.rate_factor) == (None, pytest.approx(factor))
    assert "comes from a checkpoint" in admission.warnings[0]


def test_run_that_has_not_stored_the_rate_of_its_script_keeps_a_learner_that_resumes():
    first = hello()
    first = replace(first, training=first.training._replace(script_rate=0.0, num_steps=0))
    assert check(first, hello()) == check(hello(), hello())
    assert check(first, restored(hello(lr=1e-3), 1e-3)).adaptation.rate_factor == pytest.approx(3)


@pytest.mark.parametrize("warmup", [0, 20, 110, 300])
def test_warm_up_that_another_batch_size_does_not_explain_is_refused(warmup):
    first, second = hello(1000, 2), hello(500, 2, warmup=warmup)
    assert "but the run's is 100 steps" in check(first, second).rejection_reason
    assert "warm-up is 100 steps" in check(second, first).rejection_reason
    assert check(first, second, awaits_stage=True).rejection_reason is None


@pytest.mark.parametrize(
    "rule",
    [
        lambda steps: int(0.03 * steps),
        lambda steps: math.ceil(0.001 * steps),
        lambda steps: max(20, steps // 10),
        lambda steps: min(20, steps // 10),
    ],
    ids=["rounded down", "rounded up", "at least", "at most"],
)
def test_warm_up_that_follows_from_the_number_of_steps_is_accepted(rule):
    for lengths in itertools.permutations([30, 67, 334, 1000, 25_001], 2):
        admission = check(*(hello(steps, 2, warmup=rule(steps)) for steps in lengths))
        assert (admission.rejection_reason, admission.warnings) == (None, ())


@pytest.mark.parametrize(
    ("second", "says"),
    [
        (hello(1000, 2), None),
        (hello(500, 2), None),
        (hello(500, 2, warmup=50), None),
        (hello(30, 2, warmup=0), "warm-up is 0 steps, but the run's is 100 steps"),
    ],
)
def test_warm_up_is_compared_if_the_run_has_not_stored_the_steps_of_its_script(second, says):
    first = hello(1000, 2)
    first = replace(first, training=first.training._replace(num_steps=0, scheduled_steps=0, options=None))
    admission = check(first, second)
    assert admission.warnings == ()
    assert admission.rejection_reason is None if says is None else says in admission.rejection_reason
    assert check(first, second, awaits_stage=True).rejection_reason is None


@pytest.mark.parametrize(("steps", "is_admitted"), [(200, False), (1000, True)])
def test_curve_must_be_equal_if_the_run_has_not_stored_its_options(steps, is_admitted):
    first = hello(1000, 2, schedule="inverse_sqrt")
    first = replace(first, training=first.training._replace(num_steps=0, scheduled_steps=0, options=None))
    reason = check(first, hello(steps, 2, schedule="inverse_sqrt")).rejection_reason
    assert reason is None if is_admitted else "the batch size of its first learner" in reason


@pytest.mark.parametrize(
    ("kind", "first", "second", "says"),
    [
        ("warmup_stable_decay", {"num_decay_steps": 90}, {"num_decay_steps": 5}, "final decay is 5 steps"),
        ("cosine_with_min_lr", {"min_lr_rate": 0.1}, {"min_lr_rate": 0.15}, "16% of the peak, but the run's is"),
        ("polynomial", {"power": 1}, {"power": 2}, "Its learning rate schedule is"),
    ],
)
def test_schedules_are_compared_by_their_values(kind, first, second, says):
    def learner(steps, options):
        optimizer = torch.optim.AdamW([torch.ones(1)])
        scheduler = get_scheduler(kind, optimizer, 10, steps, options)
        training = describe_training(optimizer, scheduler, steps, options.get("num_decay_steps", 0))
        return replace(hello(steps, 2), training=training)

    admission = check(learner(1000, first), learner(334, first))
    assert (admission.rejection_reason, admission.warnings) == (None, ())
    assert says in check(learner(1000, first), learner(1000, second)).rejection_reason
    assert "Use the run's" in check(learner(1000, first), learner(334, second)).rejection_reason
    if "num_decay_steps" in first:
        assert says in check(learner(1000, first), learner(334, second)).rejection_reason
        same_share = check(learner(1000, first), learner(334, {"num_decay_steps": 30}))
        assert (same_share.rejection_reason, same_share.warnings) == (None, ())


def scheduled(kind, steps, scheduled_steps=None, warmup=10, *, counts_batches=False, **options):
    optimizer = torch.optim.AdamW([torch.ones(1)])
    scheduler = get_scheduler(kind, optimizer, warmup, scheduled_steps or steps, options)
    training = describe_training(optimizer, scheduler, steps, counts_batches=counts_batches)
    return replace(hello(steps, 2), training=training)


@pytest.mark.parametrize(
    ("first", "second", "says"),
    [
        (scheduled("inverse_sqrt", 1000), scheduled("inverse_sqrt", 200), None),
        (scheduled("inverse_sqrt", 1000), scheduled("inverse_sqrt", 200, warmup=5), None),
        (scheduled("inverse_sqrt", 1000), scheduled("inverse_sqrt", 200, timescale=99), "timescale is 99"),
        (scheduled("cosine", 1000), scheduled("cosine_with_min_lr", 200, min_lr_rate=0.1), "min_lr_rate is 0.1"),
        (scheduled("linear", 1000), scheduled("linear", 100, 76), None),
        (scheduled("linear", 1000), scheduled("linear", 100, 74), "spans 74 of its 100 steps"),
        (scheduled("linear", 1000), scheduled("linear", 500, 1000), "spans 1000 of its 500 steps"),
    ],
)
def test_curve_may_differ_only_through_the_number_of_steps(first, second, says):
    admission = check(first, second)
    assert admission.warnings == ()
    assert admission.rejection_reason is None if says is None else says in admission.rejection_reason
    assert check(first, second, awaits_stage=True).rejection_reason is None


@pytest.mark.parametrize(
    ("options", "says"), [({}, None), ({"warmup": 20}, None), ({"warmup": 40}, "warm-up"), ({"power": 2}, "power")]
)
def test_schedules_of_loops_whose_steps_count_batches_are_compared(options, says):
    first = scheduled("polynomial", 400, 100, counts_batches=True)
    admission = check(first, scheduled("polynomial", 800, 200, counts_batches=True, **options))
    assert admission.warnings == ()
    assert admission.rejection_reason is None if says is None else says in admission.rejection_reason


@pytest.mark.parametrize(("warmup", "is_admitted"), [(9, False), (10, True), (22, True), (23, False)])
def test_warm_up_of_a_loop_whose_schedule_has_no_length_is_compared(warmup, is_admitted):
    def ramp(step, num_warmup_steps):
        return min(step / num_warmup_steps, 1.0)

    def learner(steps, warmup):
        optimizer = torch.optim.AdamW([torch.ones(1)])
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, partial(ramp, num_warmup_steps=warmup))
        training = describe_training(optimizer, scheduler, steps, counts_batches=True)
        return replace(hello(steps, 2), training=training)

    admission = check(learner(400, 10), learner(800, warmup))
    assert admission.warnings == ()
    assert admission.rejection_reason is None if is_admitted else "warm-up" in admission.rejection_reason


def test_length_keeps_its_unit():
    with pytest.raises(ConfigError, match="--total-steps and --total-tokens both set"):
        check_unit(None, SyncerConfig(total_steps=1, total_tokens=1), None)
    with pytest.raises(ConfigError, match="with --total-steps instead of --epochs"):
        check_unit(RunSpec.from_first(SyncerConfig(), 0, hello()), SyncerConfig(), 2)


def test_optimizer_is_described_although_zero3_has_emptied_its_groups():
    optimizer = torch.optim.AdamW([torch.ones(1)], lr=0.01, weight_decay=0.1)
    scheduler = get_scheduler("linear", optimizer, 5, 100)
    expected = describe_training(optimizer, scheduler, 100)
    optimizer.param_groups[0]["params"] = []
    assert describe_training(optimizer, scheduler, 100) == expected
    assert (expected.peak_rates, expected.weight_decays, expected.warmup_steps) == ((0.01,), (0.1,), 5)
