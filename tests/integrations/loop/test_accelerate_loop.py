"""Tests for Accelerate training loops that join an in-process run."""

import itertools
import logging
import os
import signal
import sys
import threading
from pathlib import Path

import datasets
import pytest
import torch
from accelerate import Accelerator
from accelerate.state import AcceleratorState
from accelerate.utils import DataLoaderConfiguration
from support.children import DEADLINE_SECONDS, wait_until
from support.in_process import InProcessHub
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from torch.nn.functional import softplus
from torch.utils.data import DataLoader
from trainers import make_data, make_model, plugin
from transformers import default_data_collator, get_scheduler

from hf_diloco import DiLoCo, SyncerConfig
from hf_diloco.data.partition.datasets import shard_dataset
from hf_diloco.errors import DiLoCoError, DiLoCoWarning, UnsupportedError
from hf_diloco.integrations.loop import loaders
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.tape import read_tape
from hf_diloco.syncer.service import Syncer

pytestmark = pytest.mark.fast


class Run:
    """An in-process run with the syncer in a background thread."""

    def __init__(self, path, **settings):
        self.directory, self.hub = RunDirectory(path / "run"), InProcessHub()
        config = SyncerConfig(**{"num_fragments": 3, "sync_every": 6, **settings})
        self.syncer = Syncer(config, self.hub, self.directory)
        self.thread = threading.Thread(target=self.syncer.run, name="syncer")
        self.thread.start()

    def has_ended(self):
        self.thread.join(DEADLINE_SECONDS)
        return not self.thread.is_alive()

    def model(self):
        return self.syncer.model()[0]

    def account(self):
        return self.syncer.status()["learners"][0]

    def lines(self, kind):
        return [line for line in read_tape(self.directory.tape) if line["kind"] == kind]


class Loop:
    """A prepared model, optimizer and dataloader with a training loop. It trains locally if no run is given."""

    def __init__(
        self,
        run=None,
        *,
        learner_id=0,
        accumulate=1,
        max_steps=30,
        own_order=False,
        compiled=False,
        logs=None,
        checkpoint=None,
        data=None,
        **options,
    ):
        AcceleratorState._reset_state(reset_partial_state=True)
        self.accelerator = Accelerator(
            cpu=True,
            dynamo_backend="eager" if compiled else None,
            gradient_accumulation_steps=accumulate,
            dataloader_config=DataLoaderConfiguration(
                use_seedable_sampler=own_order, data_seed=1 if own_order else None
            ),
            log_with="tensorboard" if logs else None,
            project_dir=logs,
        )
        model = make_model()
        optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
        scheduler = get_scheduler("cosine", optimizer, num_warmup_steps=4, num_training_steps=max_steps)
        self.start = flat(model.named_parameters())
        loader = DataLoader(data or make_data(), batch_size=4, shuffle=own_order, collate_fn=default_data_collator)
        self.model, self.optimizer, self.scheduler, self.loader = self.accelerator.prepare(
            model, optimizer, scheduler, loader
        )
        self.updates = 0
        self.rates = []
        self.batches = []
        self.num_tokens = 0
        self.optimizer.optimizer.register_step_post_hook(self.count)
        if run:
            options |= {"plugin": plugin(learner_id), "link": lambda: run.hub.connect(learner_id)}
        if own_order:
            options["dataloader"] = self.loader
        else:
            options.setdefault("distribute_data", False)
        if checkpoint:
            options["save_checkpoint"] = lambda: self.accelerator.save_state(checkpoint)
        self.diloco = DiLoCo(self.accelerator, self.model, self.optimizer, self.scheduler, **options)

    def count(self, *_):
        self.updates += 1

    def micro_batches(self):
        while True:
            yield from self.loader

    def train(self, micro_batches, at=None):
        """Train for at most ``micro_batches`` batches and return the result of the last ``diloco.step()`` call.

        If given, the ``at`` callback is called before each ``diloco.step()``.
        """
        should_continue = True
        with self.diloco as diloco:
            for _, batch in zip(range(micro_batches), self.micro_batches(), strict=False):
                with self.accelerator.accumulate(self.model):
                    loss = self.model(**batch).loss
                    self.accelerator.backward(loss)
                    self.optimizer.step()
                    self.scheduler.step()
                    self.optimizer.zero_grad()
                self.batches.append(batch["input_ids"])
                self.num_tokens += int(batch["attention_mask"].sum())
                if at:
                    at(self)
                should_continue = diloco.step(loss.item())
                self.rates.append(self.scheduler.get_last_lr()[0])
                if not should_continue:
                    break
        return should_continue

    def holds(self, values):
        return all(torch.equal(parameter, values[name]) for name, parameter in self.model.named_parameters())


def flat(named):
    return torch.cat([parameter.detach().flatten().double() for _, parameter in named])


@pytest.fixture
def start(tmp_path, request):
    def make(name="a", **settings):
        (tmp_path / name).mkdir()
        run = Run(tmp_path / name, **settings)
        request.addfinalizer(run.has_ended)
        request.addfinalizer(run.syncer.stop)
        return run

    return make


# Complete runs


@pytest.mark.parametrize("on_arrival", ["carry", "overwrite"])
def test_single_learner_equals_plain_training(start, tmp_path, on_arrival):
    """The ``overwrite`` mode discards local steps, so it serves as a negative control for the comparison."""
    steps, micro_batches = 60, 120
    options = {"accumulate": 2, "max_steps": steps}
    plain = Loop(**options)
    assert plain.train(micro_batches)
    run = start(
        outer_lr=1.0, outer_momentum=0.0, wire_format="fp32", on_arrival=on_arrival, total_steps=steps, sync_every=3
    )
    loop = Loop(run, logs=str(tmp_path / "logs"), **options)
    loop.accelerator.init_trackers("loop")

    def log(loop):
        loop.accelerator.log(loop.diloco.metrics(), step=loop.updates)

    assert not loop.train(10 * micro_batches, at=log)
    log(loop)
    loop.accelerator.end_training()
    assert run.has_ended()
    assert loop.diloco.holds_global
    assert loop.holds(run.model())
    assert not loop.diloco.step(), "nothing more to do"

    movement = flat(plain.model.named_parameters()) - plain.start
    distance = float((flat(loop.model.named_parameters()) - flat(plain.model.named_parameters())).norm())
    if on_arrival == "overwrite":
        assert distance > 1e-2 * float(movement.norm())
        return
    assert distance <= 1e-4 * float(movement.norm())
    assert loop.diloco.global_step == 60
    assert loop.rates == plain.rates
    assert loop.updates == plain.updates == run.account()["steps"] == 60
    assert min(len([line for line in run.lines("round") if line["fragment_index"] == i]) for i in range(3)) >= 3

    account = run.account()
    assert account["tokens_trained"] == loop.num_tokens
    assert account["tokens_merged"] == pytest.approx(loop.num_tokens, abs=1)
    (file,) = Path(tmp_path / "logs").rglob("events.out.tfevents.*")
    events = EventAccumulator(str(file))
    events.Reload()
    goodput = events.Scalars("diloco/goodput")
    assert (goodput[-1].step, goodput[-1].value) == (60, pytest.approx(1.0, abs=1e-3))
    assert [event.value for event in events.Scalars("diloco/participants")][-1] == 1


def test_compiled_model_ends_with_global_parameters(start):
    run = start(total_steps=10)
    loop = Loop(run, compiled=True)
    assert not loop.train(100)
    assert run.has_ended()
    assert all(torch.equal(p, run.model()[name]) for name, p in loop.model._orig_mod.named_parameters())
    assert run.account()["tokens_trained"] == loop.num_tokens


def test_manual_gradient_accumulation_is_supported(start):
    """The optimizer steps on every third batch without ``accelerator.accumulate``."""
    run = start()
    loop = Loop(run, total_steps=10)
    with loop.diloco as diloco:
        for number, batch in enumerate(loop.micro_batches(), 1):
            loop.accelerator.backward(loop.model(**batch).loss / 3)
            loop.num_tokens += int(batch["attention_mask"].sum())
            if number % 3 == 0:
                loop.optimizer.step()
                loop.scheduler.step()
                loop.optimizer.zero_grad()
            if not diloco.step():
                break
    assert run.has_ended()
    assert loop.holds(run.model())
    assert loop.updates <= 10
    assert number == 3 * loop.updates
    account = run.account()
    assert (account["steps"], account["tokens_trained"]) == (loop.updates, loop.num_tokens)


def test_loop_waits_for_final_model_when_data_is_exhausted(start):
    run = start(finish_wait_seconds=0.1)
    loop = Loop(run, total_steps=1000)
    with pytest.warns(DiLoCoWarning, match=r"Learner 0 ran out of .* at 10 of the recipe's 1,000 steps"):
        assert loop.train(len(loop.loader))
    assert run.has_ended()
    assert loop.diloco.holds_global
    assert loop.holds(run.model())


def test_updates_after_run_ends_are_reverted_with_warning(start):
    run = start(total_steps=3)
    loop = Loop(run)

    def train():
        with loop.diloco as diloco:
            should_continue = True
            while should_continue:
                loop.accelerator.backward(loop.model(**next(iter(loop.loader))).loss)
                loop.optimizer.step()
                loop.scheduler.step()
                should_continue = diloco.step()
            loop.optimizer.step()  # one too many

    with pytest.warns(DiLoCoWarning, match="tensors of the model changed after"):
        train()
    assert run.has_ended()
    assert loop.holds(run.model())


def test_metrics_have_the_same_keys_from_the_start(start):
    loop, seen = Loop(start(), total_steps=3), []
    loop.train(3, at=lambda loop: seen.append(loop.diloco.metrics()))
    seen.append(loop.diloco.metrics())
    assert [list(metrics) for metrics in seen] == [list(seen[-1])] * 4
    assert list(seen[0]).index("diloco/learning_rate") == 7  # as in release 0.13


def test_iterator_that_is_open_at_exit_is_closed_without_its_module(monkeypatch):
    source = (batch for batch in range(3))
    with monkeypatch.context() as patch:
        patch.setattr(sys, "is_finalizing", lambda: True)
        batches = loaders._without_compiler(source)
        assert next(batches) == 0
        for name in [name for name in vars(loaders) if not name.startswith("__")]:  # as Python clears a module
            patch.setattr(loaders, name, None)
        batches.close()
    assert list(source) == []


def test_early_stopping_leaves_the_run(start):
    run = start()
    loop = Loop(run, total_steps=1000)

    def stop(loop):
        if loop.updates == 12:
            loop.diloco.leave()

    assert not loop.train(100, at=stop)
    assert run.has_ended(), "all learners have left permanently"
    assert loop.updates == 12
    assert not loop.diloco.holds_global
    assert loop.diloco.metrics()["diloco/goodput"] == pytest.approx(1.0, abs=0.1)
    assert run.lines("leave")[0]["reason"] == "training ended early at this learner"


@pytest.mark.parametrize("error", [ValueError("a mistake"), KeyboardInterrupt()], ids=["mistake", "interrupted cell"])
def test_loop_can_rejoin_after_exception(start, error):
    run = start(total_steps=20)
    loop = Loop(run, max_steps=20)
    hooks = len(loop.model._forward_pre_hooks)

    def fail(loop):
        if loop.updates == 8:
            raise error

    with pytest.raises(type(error)):
        loop.train(100, at=fail)
    assert not loop.diloco.step()
    assert not loop.train(100)
    assert run.has_ended()
    assert len(run.lines("join")) == 2
    num_merged = sum(one["steps"] for line in run.lines("round") for one in line["participants"]) / 3
    assert num_merged == pytest.approx(20, abs=0.7), "the run continued from its merged steps"
    assert loop.holds(run.model())
    assert loop.rates[-1] == pytest.approx(0.0, abs=1e-9), "the learning rate too: cosine, to its end"
    assert len(loop.model._forward_pre_hooks) == hooks


# Preemption and resume


@pytest.mark.parametrize(("accumulate", "batch"), [(1, 8), (2, 15)], ids=["at an update", "before the update"])
@pytest.mark.parametrize("distributes", [True, False])
def test_preempted_loop_saves_and_resumes(start, tmp_path, accumulate, batch, distributes, caplog, monkeypatch):
    monkeypatch.setenv("HF_DILOCO_SHUTDOWN_SECONDS", "3000")  # the steps are short even on a busy machine
    run = start(total_steps=40)
    checkpoint = str(tmp_path / "checkpoint")
    loop = Loop(
        run, max_steps=40, own_order=True, checkpoint=checkpoint, accumulate=accumulate, distribute_data=distributes
    )

    def preempt(loop):
        if len(loop.batches) == batch:
            os.kill(os.getpid(), signal.SIGTERM)

    before = signal.signal(signal.SIGTERM, lambda *_: None)
    try:
        with pytest.raises(SystemExit) as raised:
            loop.train(100, at=preempt)
        assert signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL
    finally:
        signal.signal(signal.SIGTERM, before)
    assert raised.value.code == 0
    assert (loop.updates, len(loop.batches)) == (8, 8 * accumulate), "what is accumulated goes into an update"
    (leave,) = wait_until(lambda: run.lines("leave"), "the syncer to handle the goodbye, which it does not acknowledge")
    assert leave["reason"] == "told to stop (SIGTERM)"
    assert run.account()["tokens_merged"] == pytest.approx(loop.num_tokens, abs=1), (
        "the steps were merged before leaving"
    )

    again = Loop(run, max_steps=40, own_order=True, accumulate=accumulate, distribute_data=distributes)
    again.accelerator.load_state(checkpoint)
    with caplog.at_level("INFO", "hf_diloco"):
        assert not again.train(100)
    assert run.has_ended()
    assert again.holds(run.model())
    if distributes:
        plain = Loop(own_order=True)
        expected = [batch["input_ids"] for _ in range(10) for batch in plain.loader]
        assert len(loop.batches + again.batches) == (8 + again.updates) * accumulate > len(loop.batches)
        trained = torch.cat(loop.batches + again.batches)
        assert torch.equal(trained, torch.cat(expected)[: len(trained)]), "it resumes in place"
    else:
        repeated = again.batches[: len(loop.batches)]
        assert torch.equal(torch.cat(loop.batches), torch.cat(repeated)), "in the order that it had begun with"
    assert "resuming with the restored optimizer state" in caplog.text


def test_failed_step_restores_the_rate_under_a_gradient_scaler(start):
    loop = Loop(start(total_steps=30, lr_scale=0.5), learner_id=0)
    inner, scaler = loop.optimizer.optimizer, torch.amp.GradScaler("cpu")
    loop.optimizer.__setstate__({"scaler": scaler})  # Accelerate gives it one only on a GPU.
    (group,), rates = inner.param_groups, []

    def run_out_of_memory(*_):
        rates.append(group["lr"])
        raise torch.OutOfMemoryError

    with loop.diloco:
        group["lr"] = 0.25
        scaler.scale(loop.model(**next(iter(loop.loader))).loss).backward()
        with inner.register_step_pre_hook(run_out_of_memory), pytest.raises(torch.OutOfMemoryError):
            loop.optimizer.step()
        assert (rates, group["lr"]) == ([0.125], 0.25)
        loop.diloco.leave()


@pytest.mark.parametrize("obstacle", ["other_weights", "new_hooks"])
def test_syncer_learns_that_the_optimizer_cannot_be_damped(start, obstacle):
    run = start(total_steps=6)
    loop = Loop(run, max_steps=6)
    inner = loop.optimizer.optimizer
    if obstacle == "other_weights":
        inner.param_groups[0]["params"].pop()
    loop.train(6, at=lambda _: obstacle == "new_hooks" and inner.register_step_pre_hook(lambda *_: None))
    assert run.syncer._run.rounds.members[0].damping_obstacle == obstacle


def test_data_order_differs_by_learner_without_distribution(start):
    orders = []
    for learner_id in (0, 1, 0):
        run = start(f"{learner_id} {len(orders)}", total_steps=5)
        torch.manual_seed(3)
        loop = Loop(run, learner_id=learner_id, own_order=True, distribute_data=False)
        loop.train(5)
        orders.append(torch.cat(loop.batches[:5]))
    assert torch.equal(orders[0], orders[2])
    assert not torch.equal(orders[0], orders[1])


@pytest.mark.parametrize("is_stream", [False, True])
def test_each_learner_reads_its_own_shard(start, is_stream):
    rows = [{name: [row] for name in ("input_ids", "labels", "attention_mask")} for row in range(1, 25)]
    table = datasets.Dataset.from_list(rows)
    read = []
    for learner_id in range(3):
        whole = table.to_iterable_dataset(num_shards=2) if is_stream else table
        shard = shard_dataset(whole, num_shards=3, plugin=plugin(learner_id))
        loop = Loop(start(str(learner_id), total_steps=4), learner_id=learner_id, data=shard, own_order=not is_stream)
        loop.train(4)
        read.append(torch.cat(loop.batches).flatten().tolist())
    assert not any({*one} & {*other} for one, other in itertools.combinations(read, 2))


# Running without a syncer, and misuse


def test_diloco_is_disabled_without_syncer_address(caplog, tmp_path):
    with caplog.at_level(logging.INFO, "hf_diloco"):
        loop = Loop()
        assert loop.train(20)
        assert loop.train(5)
    assert [record.message for record in caplog.records if record.name.startswith("hf_diloco")] == [
        "hf-diloco is off: no syncer address is set (HF_DILOCO_SYNCER). Training continues without it."
    ]
    assert loop.diloco.metrics() == {}
    assert loop.diloco.learner_id is None
    loop.accelerator.save_state(str(tmp_path / "saved"))
    loop.accelerator.load_state(str(tmp_path / "saved"))


def test_scheduler_that_steps_per_epoch_is_refused_and_trains_without_being_passed(start):
    def train(run, *, passes_scheduler):
        loop = Loop()
        scheduler = torch.optim.lr_scheduler.ExponentialLR(loop.optimizer.optimizer, gamma=0.5)
        loop.optimizer.param_groups[0]["lr"] = 1e-3
        objects = loop.accelerator, loop.model, loop.optimizer, scheduler if passes_scheduler else None
        with DiLoCo(*objects, plugin=plugin(0), distribute_data=False, link=lambda: run.hub.connect(0)) as diloco:
            for batch in loop.micro_batches():
                loop.accelerator.backward(loop.model(**batch).loss)
                loop.optimizer.step()
                loop.optimizer.zero_grad()
                if not diloco.step():
                    break
        return loop

    with pytest.raises(UnsupportedError, match="If it steps once per epoch, do not pass it"):
        train(start("refused", total_steps=4), passes_scheduler=True)
    loop = train(run := start(total_steps=4), passes_scheduler=False)
    assert run.has_ended()
    assert loop.holds(run.model())
    assert loop.optimizer.param_groups[0]["lr"] == 1e-3


def test_scheduler_may_step_after_the_call_of_step(start):
    loop = Loop(run := start(total_steps=4))
    with loop.diloco as diloco:
        for batch in loop.micro_batches():
            loop.accelerator.backward(loop.model(**batch).loss)
            loop.optimizer.step()
            loop.optimizer.zero_grad()
            if not diloco.step():
                break
            loop.scheduler.step()
    assert run.has_ended()
    assert loop.holds(run.model())


def test_model_in_eval_mode_is_merged(start):
    run = start(total_steps=12)
    loop = Loop(run)
    loop.model.eval()
    loop.train(12)
    assert run.has_ended()
    assert run.account()["tokens_merged"] == run.account()["tokens_trained"] > 0


class Gan(torch.nn.Module):
    """A generator and a critic in one module."""

    def __init__(self):
        super().__init__()
        self.generator, self.critic = torch.nn.Linear(4, 8), torch.nn.Linear(8, 1)

    def forward(self, noise, real=None):
        made = self.generator(noise)
        if real is None:
            return softplus(-self.critic(made)).mean()
        return (softplus(-self.critic(real)) + softplus(self.critic(made.detach()))).mean()


def test_gan_with_shared_optimizer_is_supported(start):
    run = start(total_steps=12)
    AcceleratorState._reset_state(reset_partial_state=True)
    accelerator, model = Accelerator(cpu=True), Gan()
    model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), lr=0.01))
    before = [one.detach().clone() for one in model.parameters()]
    updates = 0
    should_continue = True
    with DiLoCo(accelerator, model, optimizer, plugin=plugin(0), link=lambda: run.hub.connect(0)) as diloco:
        while should_continue:
            part, real = (model.generator, None) if updates % 2 else (model.critic, torch.randn(8, 8))
            other = model.critic if updates % 2 else model.generator
            kept = [one.detach().clone() for one in other.parameters()]
            accelerator.backward(model(torch.randn(8, 4), real), inputs=list(part.parameters()))
            optimizer.step()
            optimizer.zero_grad()
            updates += 1
            assert all(map(torch.equal, kept, other.parameters(), strict=True))
            should_continue = diloco.step()
    assert updates == 12
    assert run.has_ended()
    assert run.account()["tokens_merged"] == 12 * 8
    assert not any(map(torch.equal, before, model.parameters(), strict=True))
    assert all(torch.equal(value, run.model()[name]) for name, value in model.named_parameters())


class Forward:
    """Calls a model's ``forward`` directly, which bypasses its hooks."""

    def __init__(self, model):
        self.forward = model.forward

    def __call__(self, **batch):
        return self.forward(**batch)


@pytest.mark.parametrize("counted", [0, 12])
def test_raises_if_no_tokens_are_counted(start, counted):
    """Check that the error is raised whether token counting stops at the start or during training."""
    loop = Loop(start(total_steps=1000, link_timeout_seconds=1))
    model, loop.model = loop.model, loop.model if counted else Forward(loop.model)

    def change(loop):
        if loop.updates == counted:
            loop.model = Forward(model)

    with pytest.raises(UnsupportedError, match=r"no tokens were counted in 10 updates.*model\(\*\*batch\)"):
        loop.train(1000, at=change)
    assert loop.updates == counted + 10


def test_single_learner_that_unfreezes_equals_plain_training(start):
    def unfreeze(loop):
        if loop.updates == 5:
            loop.model.requires_grad_(True)

    run = start(total_steps=20, wire_format="fp32")
    plain, loop = Loop(max_steps=20), Loop(run, max_steps=20)
    for one in (plain, loop):
        one.model.model.requires_grad_(False)
        one.train(20, at=unfreeze)
    assert run.has_ended()
    assert loop.holds(run.model())
    torch.testing.assert_close(loop.model.state_dict(), plain.model.state_dict(), atol=1e-5, rtol=0)


def test_recreating_diloco_does_not_duplicate_checkpoint_registration(tmp_path):
    loop = Loop()
    again = DiLoCo(loop.accelerator, loop.model, loop.optimizer)
    assert loop.accelerator._custom_objects == [again]


def test_load_state_after_joining_raises(start, tmp_path):
    run = start(total_steps=3)
    loop = Loop(run)
    loop.accelerator.save_state(str(tmp_path / "saved"))
    with pytest.raises(DiLoCoError, match="before the `with`"), loop.diloco:
        loop.accelerator.load_state(str(tmp_path / "saved"))
