"""Tests that attach typical Accelerate loops to an in-process run and compare them with plain training."""

import copy
import functools
import itertools
import os
import shutil
import signal
from unittest import mock

import pytest
import torch
from accelerate import Accelerator, skip_first_batches
from accelerate.state import AcceleratorState
from safetensors.torch import load_file
from support.children import DEADLINE_SECONDS
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, IterableDataset
from transformers import get_scheduler

from hf_diloco import DiLoCoPlugin
from hf_diloco.errors import ConfigError
from hf_diloco.integrations.loop import attached
from hf_diloco.integrations.loop.length import inferred_length
from hf_diloco.integrations.shared.setup import refusals
from hf_diloco.processes.target import NOT_ATTACHABLE
from hf_diloco.protocol.messages import Update

pytestmark = pytest.mark.fast

SIZE, BATCH_SIZE, NUM_EPOCHS, PER_EPOCH = 22, 4, 3, 6
ALL_EXAMPLES = sorted([*range(SIZE)] * NUM_EPOCHS)


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(SIZE, 4), nn.BatchNorm1d(4), nn.Linear(4, 4))


class Stream(IterableDataset):
    def __iter__(self):
        return iter(range(SIZE))


def linear(optimizer, num_steps=NUM_EPOCHS * PER_EPOCH):
    return get_scheduler("linear", optimizer, 2, num_steps)


class Script:
    """The training objects of a simulated user script, which records the examples it trains on."""

    def __init__(self, accelerator, make_scheduler=linear, wrap_optimizer=lambda optimizer: optimizer):
        self.accelerator = accelerator
        model = make_model()
        optimizer = wrap_optimizer(torch.optim.AdamW(model.parameters(), lr=0.01))
        self.eval_loader, self.model, self.optimizer, self.loader, self.scheduler = accelerator.prepare(
            DataLoader(range(8), BATCH_SIZE),
            model,
            optimizer,
            DataLoader(range(SIZE), BATCH_SIZE),
            make_scheduler(optimizer),
        )
        self.seen, self.rates, self.evaluated = [], [], []

    def train_on(self, batch):
        self.seen += batch.tolist()
        self.rates.append(self.optimizer.param_groups[0]["lr"])
        with self.accelerator.accumulate(self.model):
            self.accelerator.backward(self.model(batch).square().mean())
            self.optimizer.step()
            self.scheduler.step()
            self.optimizer.zero_grad()

    def evaluate(self, loader):
        self.model.eval()
        for batch in loader:
            with torch.no_grad():
                self.model(batch)
            self.evaluated += batch.tolist()
        self.model.train()


@pytest.fixture
def accelerator(request, monkeypatch):
    """Return a factory for accelerators, which are attached to ``run`` if one is given."""
    monkeypatch.setattr(refusals, "_notices", set())

    def make(run=None, *, learner_id=0, length=None, **options):
        AcceleratorState._reset_state(reset_partial_state=True)
        accelerator = Accelerator(cpu=True, **options)
        if run is not None:
            if run.thread.ident is None:
                run.thread.start()
            plugin = DiLoCoPlugin(syncer="attached:1", learner_id=learner_id, **(length or {}))
            loop = attached.attach(accelerator, plugin, link=lambda: run.hub.connect(learner_id))
            request.addfinalizer(loop.detach)
        return accelerator

    yield make
    AcceleratorState._reset_state(reset_partial_state=True)


def assert_holds_global(run, model):
    run.thread.join(DEADLINE_SECONDS)
    torch.testing.assert_close(dict(model.named_parameters()), dict(run.syncer.model()[0]), rtol=0, atol=0)


def coverage(run):
    return [(one["num_trained"], one["num_repeated"], one["num_unread"]) for one in run.syncer.status()["coverage"]]


def epochs(script):
    for _ in range(NUM_EPOCHS):
        for batch in script.loader:
            script.train_on(batch)


def evaluation_first(script):
    for _ in range(NUM_EPOCHS):
        script.evaluate(script.eval_loader)
        script.evaluate(script.loader)
        for batch in script.loader:
            script.train_on(batch)
            script.evaluate(script.eval_loader)


def peek_first(script):
    script.kept = iter(script.loader)
    next(script.kept)
    next(iter(script.loader))
    epochs(script)


def break_at_last_step(script):
    while len(script.rates) < NUM_EPOCHS * PER_EPOCH:
        for batch in script.loader:
            script.train_on(batch)
            if len(script.rates) == NUM_EPOCHS * PER_EPOCH:
                break


def own_iterator(script):
    script.batches = iter(script.loader)
    for _ in range(NUM_EPOCHS * PER_EPOCH):
        if (batch := next(script.batches, None)) is None:
            script.batches = iter(script.loader)
            batch = next(script.batches)
        script.train_on(batch)


def evaluation_mode(script):
    script.model.eval()
    script.model.train()
    for _ in range(NUM_EPOCHS):
        for batch in script.loader:
            script.model.eval()
            script.train_on(batch)
        script.model.train()


def collected_batches(script):
    for _ in range(NUM_EPOCHS):
        batches = iter(script.loader)
        while group := [batch for _, batch in zip(range(2), batches, strict=False)]:
            for batch in group:
                script.seen += batch.tolist()
                script.model(batch).square().mean().backward()
            script.optimizer.step()
            script.optimizer.zero_grad()


@pytest.mark.parametrize(
    "loop", [epochs, evaluation_first, peek_first, break_at_last_step, own_iterator, evaluation_mode, collected_batches]
)
def test_one_learner_equals_plain_training(run, accelerator, loop):
    length = {"num_epochs": NUM_EPOCHS} if loop is collected_batches else None
    make_scheduler = functools.partial(lr_scheduler.StepLR, step_size=99) if length else linear
    plain = Script(accelerator(), make_scheduler)
    loop(plain)
    run = run(wire_format="fp32")
    script = Script(accelerator(run, length=length), make_scheduler)
    loop(script)
    assert not attached.loop_of(script.accelerator).training.is_open, "the run ends with the loop"
    assert (script.seen, script.rates, script.evaluated) == (plain.seen, plain.rates, plain.evaluated)
    assert_holds_global(run, script.model)
    torch.testing.assert_close(script.model.state_dict(), plain.model.state_dict(), atol=1e-4, rtol=0)
    assert coverage(run) == [(SIZE * NUM_EPOCHS, 0, 0)]


class RestoresRows(Script):
    """Trains one row of the embeddings, as textual inversion does."""

    def train_on(self, batch):
        super().train_on(batch)
        self.model[0].weight.data[1:] = make_model()[0].weight.data[1:]


@pytest.mark.parametrize("loop", [epochs, break_at_last_step, own_iterator])
def test_last_correction_of_the_weights_is_merged(run, accelerator, loop):
    run = run(wire_format="fp32")
    loop(script := RestoresRows(accelerator(run)))
    if loop is own_iterator:  # only its save shows that this loop has ended
        script.model.state_dict()
    assert not attached.loop_of(script.accelerator).training.is_open
    assert_holds_global(run, script.model)
    assert torch.equal(script.model[0].weight[1:], make_model()[0].weight[1:])
    assert coverage(run) == [(SIZE * NUM_EPOCHS, 0, 0)]


@pytest.mark.parametrize(
    ("make_scheduler", "accumulation", "expected"),
    [
        (linear, 1, (18, 3)),
        (functools.partial(linear, num_steps=6), 4, (6, 3)),  # rounded up in each epoch
        (functools.partial(linear, num_steps=3 * 6 // 4), 4, (4, 2)),
        (functools.partial(linear, num_steps=17), 1, (17, None)),
        (functools.partial(linear, num_steps=3 * SIZE // BATCH_SIZE), 1, (18, 3)),
        (functools.partial(linear, num_steps=3 * (SIZE // BATCH_SIZE)), 1, (18, 3)),
        (lambda optimizer: get_scheduler("constant", optimizer), 1, (None, None)),
        (lambda optimizer: lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=12), 1, (12, 2)),
        (lambda optimizer: lr_scheduler.CosineAnnealingLR(optimizer, 12), 1, (12, 2)),
        (lambda optimizer: lr_scheduler.CosineAnnealingLR(optimizer, 10), 1, (None, None)),  # steps or epochs
        (lambda optimizer: lr_scheduler.LinearLR(optimizer, total_iters=12), 1, (None, None)),  # a warm-up
    ],
)
def test_run_length_is_inferred_from_scheduler(accelerator, make_scheduler, accumulation, expected):
    script = Script(accelerator(gradient_accumulation_steps=accumulation), make_scheduler)
    length = inferred_length(script.accelerator, script.loader, [script.scheduler])
    assert (length.total_steps, length.num_epochs) == expected


@pytest.mark.parametrize(
    ("settings", "length", "message"),
    [
        ({}, {}, "The run has 3 epochs, as its scheduler implies"),
        ({}, {"epochs": 2, "num_epochs": 3}, "The run has 2 epochs."),
        ({}, {"total_steps": 7}, "The run has 7 steps."),
        ({"total_steps": 7}, {}, "The run has 7 steps."),
    ],
)
def test_run_length_is_logged_and_extra_steps_are_ignored(run, accelerator, capsys, settings, length, message):
    run = run(**settings)
    script = Script(accelerator(run, length=length))
    epochs(script)
    assert message in capsys.readouterr().err
    assert_holds_global(run, script.model)
    assert script.model[1].num_batches_tracked == run.syncer.status()["learners"][0]["steps"]


class Delegating(torch.optim.Optimizer):
    """Skips the constructor of its base class, as Lookahead wrappers do, and therefore has no step hooks."""

    def __init__(self, base):
        self.param_groups, self.defaults, self.state = base.param_groups, base.defaults, base.state
        self.zero_grad, self.state_dict, self.load_state_dict = base.zero_grad, base.state_dict, base.load_state_dict
        self._base = base

    def step(self, closure=None):
        self._base.step(closure)


def test_extra_steps_of_an_optimizer_without_hooks_are_ignored(run, accelerator):
    run = run()
    script = Script(accelerator(run, length={"total_steps": 7}), wrap_optimizer=Delegating)
    epochs(script)
    assert_holds_global(run, script.model)


def assert_rejected(capsys, train, message):
    with pytest.raises(SystemExit) as raised:
        train()
    assert raised.value.code == NOT_ATTACHABLE
    assert message in capsys.readouterr().err


def test_missing_run_length_is_rejected_before_training(run, accelerator, capsys):
    script = Script(accelerator(run()), lambda optimizer: get_scheduler("constant", optimizer))
    assert_rejected(capsys, lambda: epochs(script), "Pass --epochs or --total-steps")
    assert not script.seen


def accumulate_by_hand(script):
    for _ in range(NUM_EPOCHS):
        for index, batch in enumerate(script.loader):
            script.accelerator.backward(script.model(batch).square().mean())
            if index % 3 == 2:
                script.rates.append(script.optimizer.param_groups[0]["lr"])
                script.optimizer.step()
                script.scheduler.step()
                script.optimizer.zero_grad()


def test_manual_accumulation_requires_explicit_run_length(run, accelerator, capsys):
    script = Script(accelerator(run()), functools.partial(linear, num_steps=6))
    assert_rejected(capsys, lambda: accumulate_by_hand(script), "accumulates gradients by hand")


def test_manual_accumulation_accepts_the_steps_of_its_scheduler_from_the_syncer(run, accelerator, capsys):
    run = run(total_steps=6)
    accumulate_by_hand(script := Script(accelerator(run), functools.partial(linear, num_steps=6)))
    assert "The run has 6 steps." in capsys.readouterr().err
    assert_holds_global(run, script.model)


def test_manual_accumulation_preserves_lr_schedule(run, accelerator):
    make_scheduler = functools.partial(linear, num_steps=6)
    accumulate_by_hand(plain := Script(accelerator(), make_scheduler))
    run = run()
    accumulate_by_hand(script := Script(accelerator(run, length={"num_epochs": NUM_EPOCHS}), make_scheduler))
    assert script.rates == plain.rates
    assert_holds_global(run, script.model)


def test_per_epoch_scheduler_is_not_modified(run, accelerator):
    script = Script(accelerator(run(), length={"num_epochs": NUM_EPOCHS}), lambda one: lr_scheduler.StepLR(one, 1, 0.5))
    per_epoch, script.scheduler = script.scheduler, lr_scheduler.StepLR(torch.optim.SGD([torch.ones(1)]), 1)
    script.scheduler.step = lambda: None
    for _ in range(NUM_EPOCHS):
        for batch in script.loader:
            script.train_on(batch)
        per_epoch.step()
    assert script.rates == [0.01 * 0.5**epoch for epoch in range(NUM_EPOCHS) for _ in range(PER_EPOCH)]


def test_second_prepared_optimizer_is_rejected(run, accelerator, capsys):
    script = Script(accelerator(run()))
    script.accelerator.prepare(torch.optim.SGD(make_model().parameters()))
    assert_rejected(capsys, lambda: epochs(script), "it has 2 optimizers")
    assert not script.seen


def test_second_unprepared_optimizer_is_rejected(run, accelerator, capsys):
    script = Script(accelerator(run()))
    critic = make_model()
    critic(next(iter(script.loader))).square().sum().backward()
    assert_rejected(capsys, torch.optim.SGD(critic.parameters()).step, "a second optimizer (SGD)")


def test_unprepared_dataloader_is_rejected(run, accelerator, capsys):
    script = Script(accelerator(run()))
    script.evaluate(script.eval_loader)
    script.loader = DataLoader(range(SIZE), BATCH_SIZE)
    assert_rejected(capsys, lambda: epochs(script), "do not come from a dataloader that accelerator.prepare")
    assert len(script.rates) == 1


def test_training_on_eval_dataloader_joins_after_first_step(run, accelerator):
    run = run()
    script = Script(accelerator(run, length={"num_epochs": NUM_EPOCHS}))
    script.loader = script.eval_loader  # the shorter one
    epochs(script)
    assert sorted(script.seen[BATCH_SIZE:]) == sorted([*range(8)] * NUM_EPOCHS)
    assert_holds_global(run, script.model)


def test_iterating_loader_before_training_skips_no_examples(run, accelerator):
    run = run()
    script = Script(accelerator(run))
    assert torch.cat(list(script.loader)).tolist() == [*range(SIZE)]
    epochs(script)
    assert sorted(script.seen) == ALL_EXAMPLES
    assert coverage(run) == [(SIZE * NUM_EPOCHS, 0, 0)]


def test_export_includes_trained_models_but_not_teacher(run, accelerator):
    run = run()
    accelerator = accelerator(run, length={"num_epochs": 2})
    models = {"Sequential": make_model(), "Linear": nn.Linear(4, 2), "Linear_2": nn.Linear(2, 2)}
    teacher, scale = make_model(), nn.Parameter(torch.ones(1))
    optimizer = torch.optim.AdamW([scale, *(one for model in models.values() for one in model.parameters())])
    teacher, body, neck, head, optimizer, loader = accelerator.prepare(
        teacher, *models.values(), optimizer, DataLoader(range(SIZE), BATCH_SIZE)
    )
    for _ in range(2):
        for batch in loader:
            accelerator.backward((scale * head(neck(body(batch))) - teacher(batch).detach()[:, :2]).square().mean())
            optimizer.step()
            optimizer.zero_grad()
    run.thread.join(DEADLINE_SECONDS)
    states = {name: model.state_dict() for name, model in models.items()} | {"other_parameters": {"0": scale}}
    exported = {path.parent.name: load_file(path) for path in run.directory.model.glob("*/model.safetensors")}
    torch.testing.assert_close(exported, states, rtol=0, atol=0)
    assert scale != 1


def resumable(script, out, *, skip, preempt_at=None):
    """Run a training loop that resumes from the latest checkpoint, if any, and keeps the last two checkpoints."""
    step = max((int(name.partition("-")[2]) for name in os.listdir(out)), default=0)
    if step:
        script.accelerator.load_state(out / f"checkpoint-{step}")
    for _ in range(step // PER_EPOCH, NUM_EPOCHS):
        for batch in skip(script, step % PER_EPOCH):
            if step + 1 == preempt_at:
                os.kill(os.getpid(), signal.SIGTERM)
            script.train_on(batch)
            step += 1
            if step % 4 == 0:
                script.accelerator.save_state(out / f"checkpoint-{step}")
                for old in sorted(out.glob("checkpoint-*"), key=lambda path: int(path.name[11:]))[:-2]:
                    shutil.rmtree(old)
            if step == NUM_EPOCHS * PER_EPOCH:
                break


SKIPS = {
    "method": lambda script, count: script.accelerator.skip_first_batches(script.loader, count),
    "function": lambda script, count: skip_first_batches(script.loader, count),
    "by hand": lambda script, count: (batch for index, batch in enumerate(script.loader) if index >= count),
}


@pytest.mark.parametrize("skip", SKIPS)
def test_preempted_loop_resumes_where_it_stopped(run, accelerator, tmp_path, skip):
    out = tmp_path / "out"
    out.mkdir()
    epochs(plain := Script(accelerator()))
    run = run(wire_format="fp32")
    first = Script(accelerator(run))
    with pytest.raises(SystemExit) as raised:
        resumable(first, out, skip=SKIPS[skip], preempt_at=9)
    assert raised.value.code == 0
    assert sorted(os.listdir(out)) == ["checkpoint-4", "checkpoint-8", "checkpoint-9"]
    attached.loop_of(first.accelerator).detach()
    second = Script(accelerator(run))
    resumable(second, out, skip=SKIPS[skip])
    assert (first.seen + second.seen, first.rates + second.rates) == (plain.seen, plain.rates)
    assert_holds_global(run, second.model)
    torch.testing.assert_close(second.model.state_dict(), plain.model.state_dict(), atol=1e-4, rtol=0)


def test_non_diloco_checkpoint_resumes_at_saved_step(run, accelerator, tmp_path):
    plain = Script(accelerator())
    for _ in range(2):
        for batch in plain.loader:
            plain.train_on(batch)
    plain.accelerator.save_state(tmp_path / "out" / "checkpoint-12")
    run = run()
    script = Script(accelerator(run))
    resumable(script, tmp_path / "out", skip=SKIPS["method"])
    assert script.seen == [*range(SIZE)]
    assert_holds_global(run, script.model)


def test_resumed_script_retrains_unmerged_steps(run, accelerator, tmp_path):
    run = run()
    first = Script(accelerator(run))
    carry = run.hub._carry

    def lose_last_updates(learner_id, message, payload, *, up):
        if not (isinstance(message, Update) and len(first.rates) == PER_EPOCH):
            carry(learner_id, message, payload, up=up)

    with mock.patch.object(run.hub, "_carry", lose_last_updates):
        for batch in first.loader:
            first.train_on(batch)
        first.accelerator.save_state(tmp_path / "epoch_0")
        attached.loop_of(first.accelerator).detach()  # a crash: the last step is not merged
    second = Script(accelerator(run))
    second.accelerator.load_state(tmp_path / "epoch_0")
    for _ in range(1, NUM_EPOCHS):
        for batch in second.loader:
            second.train_on(batch)
    assert len(second.rates) > (NUM_EPOCHS - 1) * PER_EPOCH
    assert_holds_global(run, second.model)
    assert coverage(run)[0][::2] == (SIZE * NUM_EPOCHS, 0)


def test_streaming_dataset_is_distributed(run, accelerator):
    run = run()
    script = Script(accelerator(run, length={"total_steps": 8}))
    script.loader = script.accelerator.prepare(DataLoader(Stream(), BATCH_SIZE))
    while len(script.rates) < 8:
        for batch in itertools.islice(script.loader, 8 - len(script.rates)):
            script.train_on(batch)
    assert script.seen == [*range(SIZE), *range(2 * BATCH_SIZE)]
    assert_holds_global(run, script.model)
    assert coverage(run)[0][:2] == (len(script.seen), 0)


def test_restarted_loop_has_no_empty_epoch(run, accelerator):
    run = run()
    one_cycle = functools.partial(lr_scheduler.OneCycleLR, max_lr=0.01, total_steps=NUM_EPOCHS * PER_EPOCH)
    first = Script(accelerator(run), one_cycle)
    for _ in range(2):
        for batch in first.loader:
            first.train_on(batch)
    attached.loop_of(first.accelerator).leave(permanently=False)
    attached.loop_of(first.accelerator).detach()
    second = Script(accelerator(run), one_cycle)
    sizes = []
    for _ in range(NUM_EPOCHS):
        sizes.append(len([second.train_on(batch) for batch in second.loader]))
    assert sizes == [NUM_EPOCHS * PER_EPOCH - 2, 1, 1]
    assert_holds_global(run, second.model)
    assert coverage(run) == [(SIZE * NUM_EPOCHS, 0, 0)]


def test_early_stopping_merges_remaining_steps_and_warns(run, accelerator, capsys):
    run = run()
    script = Script(accelerator(run))
    for batch in script.loader:
        script.train_on(batch)
        if len(script.rates) == 4:
            break
    script.accelerator.end_training()
    run.thread.join(DEADLINE_SECONDS)
    assert "stopped training before the end of the run" in capsys.readouterr().err
    assert_holds_global(run, script.model)
    assert coverage(run)[0][0] == 4 * BATCH_SIZE


def test_training_after_load_state_is_rejected(run, accelerator, tmp_path, capsys):
    script = Script(accelerator(run()))
    script.train_on(next(iter(script.loader)))
    script.accelerator.save_state(tmp_path / "state")
    script.accelerator.load_state(tmp_path / "state")
    assert_rejected(capsys, lambda: epochs(script), "before the first loop")
    assert len(script.rates) == 2


def test_training_after_run_ends_warns(run, accelerator, capsys):
    epochs(script := Script(accelerator(run())))
    probe = copy.deepcopy(script.model[2])
    probe(torch.ones(4)).sum().backward()
    torch.optim.SGD(probe.parameters()).step()
    assert "not synchronized, because the run has ended" in capsys.readouterr().err


def test_attach_does_nothing_without_a_syncer(accelerator):
    accelerator = accelerator()
    before = dict(vars(accelerator))
    DiLoCoPlugin(num_epochs=3).attach(accelerator)
    assert vars(accelerator) == before


def test_attach_rejects_invalid_arguments():
    with pytest.raises(TypeError, match=r"takes an accelerate\.Accelerator, not a Sequential"):
        DiLoCoPlugin(syncer="a:1", learner_id=0).attach(make_model())
    with pytest.raises(ConfigError, match="Use one"):
        DiLoCoPlugin(num_epochs=3, total_steps=5)
    with pytest.raises(ConfigError, match="num_epochs=0 is out of range"):
        DiLoCoPlugin(num_epochs=0)


def test_logged_evaluation_loss_reaches_the_syncer(run, accelerator):
    run = run()
    script = Script(accelerator(run))
    for loss in (torch.tensor(2.0), float("nan"), 1.0):
        for index, batch in enumerate(script.loader):
            script.train_on(batch)
            script.accelerator.log({"eval_loss": loss} if index == 1 else {"loss": 9.0})
    script.accelerator.log({"eval_loss": 0.5})
    assert_holds_global(run, script.model)
    scores = [line["score"] for line in run.lines("script_evaluation")]
    assert ([score["loss"] for score in scores], scores[-1]["model"]) == ([2.0, None, 1.0, 0.5], "final")
    assert "loss 0.5000 (the final global model)" in (run.directory.model / "README.md").read_text()


def test_loss_of_restored_weights_is_not_taken_for_that_of_the_final_model(run, accelerator):
    run = run()
    script = Script(accelerator(run))
    best = {name: value.clone() for name, value in script.model.state_dict().items()}
    for epoch in range(NUM_EPOCHS):
        for batch in script.loader:
            script.train_on(batch)
            script.accelerator.log({"eval_loss": 1.0} if epoch == 0 else {})
    script.model.load_state_dict(best)
    script.accelerator.log({"eval_loss": 0.5})
    run.thread.join(DEADLINE_SECONDS)
    assert not run.thread.is_alive()
    assert {line["score"]["loss"] for line in run.lines("script_evaluation")} == {1.0}


def test_syncer_does_not_wait_for_a_final_loss_after_the_loop_has_ended(run, accelerator):
    run = run()
    script = Script(accelerator(run))
    for epoch in range(NUM_EPOCHS):
        for batch in script.loader:
            script.train_on(batch)
            script.accelerator.log({"eval_loss": 1.0} if epoch == 0 else {})
    script.accelerator.end_training()
    run.thread.join(DEADLINE_SECONDS)
    assert not run.thread.is_alive()
