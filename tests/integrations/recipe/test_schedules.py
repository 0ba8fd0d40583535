"""Tests that learning rate schedulers stay in sync with the global step."""

import contextlib

import pytest
import torch
from accelerate.utils.deepspeed import DeepSpeedSchedulerWrapper
from support.run_positions import by_epochs
from torch import nn
from trainers import NUM_SAMPLES, Recorder, adapter, make_trainer, plugin
from transformers import TrainerCallback
from transformers.optimization import Adafactor, AdafactorSchedule

from hf_diloco.errors import DiLoCoWarning, UnsupportedError
from hf_diloco.integrations.shared.schedules import ScheduleFollower, follow, num_steps
from hf_diloco.integrations.transformers import DiLoCoCallback
from hf_diloco.protocol.data_records import DataSpec
from hf_diloco.protocol.schedule import Schedule

pytestmark = pytest.mark.fast

SCHEDULES = [
    ("linear", {}),
    ("cosine", {}),
    ("warmup_stable_decay", {"num_decay_steps": 6}),
    ("cosine_with_restarts", {"num_cycles": 3}),
    ("polynomial", {}),
    ("inverse_sqrt", {}),
]


def schedule(kind, options):
    return {"lr_scheduler_type": kind, "lr_scheduler_kwargs": options, "warmup_steps": 4, "max_steps": 24}


@pytest.mark.parametrize(("kind", "options"), SCHEDULES)
def test_learning_rate_follows_the_global_step(tmp_path, scripted, kind, options):
    whole = Recorder()
    make_trainer(tmp_path, whole, **schedule(kind, options)).train()
    rates = [whole.first_rate, *whole.rates]  # by number of steps done
    scripted.starts_at, scripted.jumps = 7, {3: 13, 5: 14}
    late = Recorder()
    make_trainer(tmp_path, DiLoCoCallback(plugin()), late, **schedule(kind, options)).train()
    assert late.first_rate == rates[7]
    assert late.rates == [rates[step] for step in (8, 9, 13, 14, *range(15, 25))]
    assert len(set(late.rates)) > 5


@pytest.mark.parametrize("num_learners", [1, 2, 8])
def test_warmup_and_decay_keep_their_steps_with_more_learners(num_learners):
    spec = DataSpec("data", "random", 800, 1, num_epochs=1)
    num_steps = 800 // num_learners
    schedules = [Schedule(progress=step / num_steps, recipe_steps=num_steps) for step in range(num_steps)]
    steps = [
        by_epochs(schedule, spec, global_step=step, phases=(10, 20)).schedule_step
        for step, schedule in enumerate(schedules)
    ]
    assert steps == sorted(steps)
    assert steps[:11] == [*range(11)]
    assert steps[-20:] == [*range(780, 800)]


@pytest.mark.parametrize(("run_steps", "options", "is_warned"), [
    (40, {}, True),
    (11, {}, True),
    (19, {"num_train_epochs": 2}, True),  # of 20
    (99, {"num_train_epochs": 10}, False),  # of 100
    (10, {}, False),
    (40, {"lr_scheduler_type": "constant"}, False),
    (40, {"max_steps": 40}, False),
])  # fmt: skip
def test_schedule_length_mismatch_warns(tmp_path, scripted, run_steps, options, is_warned):
    scripted.run_steps, scripted.ends_at = run_steps, 2
    options = {"max_steps": -1, "num_train_epochs": 1, "lr_scheduler_type": "cosine", **options}
    trainer = make_trainer(tmp_path, DiLoCoCallback(plugin()), **options)
    own = NUM_SAMPLES // 4 * options["num_train_epochs"]
    message = rf"take {own} steps, but the run has {run_steps}\..*Set max_steps={run_steps} .*--total-steps"
    with pytest.warns(DiLoCoWarning, match=message) if is_warned else contextlib.nullcontext():
        trainer.train()


@pytest.mark.parametrize("make", [
    lambda opt: torch.optim.lr_scheduler.CosineAnnealingLR(opt, T_max=24),
    lambda opt: torch.optim.lr_scheduler.ChainedScheduler([
        torch.optim.lr_scheduler.ConstantLR(opt, 0.1, 10), torch.optim.lr_scheduler.ExponentialLR(opt, 0.9),
    ]),
    lambda opt: torch.optim.lr_scheduler.OneCycleLR(opt, max_lr=1e-2, total_steps=25),
    lambda opt: torch.optim.lr_scheduler.SequentialLR(
        opt,
        [torch.optim.lr_scheduler.LinearLR(opt, 0.1, total_iters=4), torch.optim.lr_scheduler.ExponentialLR(opt, 0.9)],
        milestones=[4],
    ),
])  # fmt: skip
@pytest.mark.conformance
def test_torch_schedulers_can_skip_steps(make):
    def rates(steps):
        optimizer = torch.optim.AdamW([nn.Parameter(torch.zeros(1))], lr=1e-3)
        scheduler = make(optimizer)
        for step in steps:
            follow(scheduler, step)
        return optimizer.param_groups[0]["lr"]

    assert rates([7, 13, 13, 14]) == pytest.approx(rates(range(15)), rel=1e-12)

    optimizer = torch.optim.AdamW([nn.Parameter(torch.zeros(1))], lr=1e-3)
    scheduler = make(optimizer)
    follower = ScheduleFollower(scheduler)
    follower.follow(0)
    for step in [0, 1, 3, 3, 4, 4, 10, 10, 11, *[23] * 30]:  # the run stands still while the loop steps on
        optimizer.step()
        scheduler.step()
        follower.follow(step)
        assert optimizer.param_groups[0]["lr"] == scheduler.get_last_lr()[0] == pytest.approx(rates([step]), rel=1e-12)


@pytest.mark.long  # DeepSpeed is only installed for long tests
@pytest.mark.parametrize(("kind", "options"), [
    ("WarmupLR", {"warmup_max_lr": 1e-2, "warmup_num_steps": 5}),
    ("WarmupDecayLR", {"total_num_steps": 24, "warmup_max_lr": 1e-2, "warmup_num_steps": 5}),
    ("WarmupCosineLR", {"total_num_steps": 24, "warmup_num_steps": 5}),
    ("LRRangeTest", {"lr_range_test_step_size": 4}),
    ("OneCycle", {"cycle_min_lr": 1e-3, "cycle_max_lr": 1e-2, "cycle_first_step_size": 6}),
])  # fmt: skip
def test_deepspeed_schedulers_can_skip_steps(kind, options):
    """DeepSpeed steps the scheduler once per local update, so it must be advanced when the global step is ahead."""
    pytest.importorskip("deepspeed", reason="DeepSpeed is not installed: pip install -e '.[dev-long]'")
    from deepspeed.runtime import lr_schedules

    def start():
        optimizer = torch.optim.AdamW([nn.Parameter(torch.zeros(1))], lr=1e-3)
        scheduler = getattr(lr_schedules, kind)(optimizer, **options)
        return DeepSpeedSchedulerWrapper(scheduler, optimizer), scheduler, optimizer.param_groups[0]

    wrapper, scheduler, group = start()
    rates = [group["lr"]]  # by number of steps done
    for _ in range(24):
        scheduler.step()
        rates.append(group["lr"])
    assert len(set(rates)) > 4

    wrapper, scheduler, group = start()
    follow(wrapper, 0)
    assert group["lr"] == rates[0]
    for before, after in [(0, 7), (8, 8), (9, 13), (14, 15), (16, 24)]:
        if before:
            scheduler.step()
            assert num_steps(wrapper) == before
        follow(wrapper, after)
        assert (num_steps(wrapper), group["lr"]) == (after, rates[after])


@pytest.mark.parametrize("kind", ["reduce_lr_on_plateau", "greedy"])
def test_metric_based_schedule_is_refused(run, kind):
    run = run()
    with pytest.raises(UnsupportedError, match="Use a step-based schedule such as linear"):
        run.trainer(0, lr_scheduler_type=kind, eval_strategy="steps").train()
    run.train(run.trainer(0, lr_scheduler_type="linear"))
    assert len(run.lines("join")) == 1


def test_restarted_adafactor_counts_the_steps_of_the_run(run):
    class Joins(TrainerCallback):
        def on_train_begin(self, *_, **__):
            self.global_step = adapter(trainer).member.learner.global_step

    joins = Joins()
    for max_steps in (4, 28):
        stage, recorder = run(may_extend=True), Recorder()
        trainer = stage.trainer(0, joins, recorder, max_steps=max_steps)
        optimizer = trainer.optimizer = Adafactor(trainer.model.parameters(), warmup_init=True)
        trainer.lr_scheduler = AdafactorSchedule(optimizer)
        stage.train(trainer)
    assert joins.global_step >= 4
    assert {state["step"] for state in optimizer.state.values()} == {joins.global_step + len(recorder.batches)}


class ForeignScheduler:
    def step(self):
        pass


def test_scheduler_of_an_unknown_kind_is_refused(run):
    def trainer_with(make_scheduler):
        trainer = run.trainer(0)
        trainer.optimizer = torch.optim.AdamW(trainer.model.parameters())
        trainer.lr_scheduler = make_scheduler(trainer.optimizer)
        return trainer

    run = run()
    with pytest.raises(UnsupportedError, match=r"ForeignScheduler is not a PyTorch scheduler.*Use LambdaLR"):
        trainer_with(lambda _: ForeignScheduler()).train()
    run.train(trainer_with(lambda optimizer: torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.9**step)))
    assert len(run.lines("join")) == 1
