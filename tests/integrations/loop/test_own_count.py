"""Tests for loops that decay their rate, or save their model, by a count of steps that falls behind the run."""

import itertools
import math
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file, save_file
from test_attached_loop import accelerator, assert_holds_global, assert_rejected, make_model
from torch.utils.data import DataLoader

from hf_diloco.errors import UnsupportedError
from hf_diloco.integrations.loop import after_run, attached
from hf_diloco.integrations.loop.budget import StepBudget
from hf_diloco.integrations.loop.own_count import OwnCount
from hf_diloco.learner.optimizer.script_rate import ScriptRate
from hf_diloco.processes.save_markers import SaveMarkers
from hf_diloco.protocol.schedule import NO_RATE_LIMIT, Schedule
from hf_diloco.protocol.syncer.progress.schedules import RateLimit

__all__ = ["accelerator"]

pytestmark = pytest.mark.fast

NUM_EPOCHS, PER_EPOCH = 10, 100
NUM_STEPS = NUM_EPOCHS * PER_EPOCH
MAX_LEAD = StepBudget(NUM_STEPS, 0).max_lead


def simulate(share_at, run_step_at=lambda step: 2 * step, *, has_faster_peer=False):
    """Take half of each epoch's steps, with a rate that falls linearly with ``share_at``, and return the rates."""
    rate, limit, rates = ScriptRate(), RateLimit(), []
    rate.begin(lambda: False, NO_RATE_LIMIT, is_late=False, has_resumed=False, is_first_rank=True)
    learner = SimpleNamespace(script_rate=rate, schedule=Schedule())
    position, data = SimpleNamespace(script_step=0, is_by_epochs=True), SimpleNamespace(doubles_length=False)
    member = SimpleNamespace(learner=learner, position=position, data=SimpleNamespace(gather=lambda own: [own]))
    own_count = OwnCount(member, StepBudget(NUM_STEPS, 0), data)
    for step in range(NUM_STEPS // 2):
        epoch, index = divmod(step, PER_EPOCH // 2)
        data.is_at_break = index + 1 == PER_EPOCH // 2
        length = PER_EPOCH if data.doubles_length and not data.is_at_break else PER_EPOCH // 2
        wanted = 1 - share_at(SimpleNamespace(step=step, epoch=epoch, index=index, length=length))
        rates.append(wanted * rate.step(wanted, limit.value))
        limit.record(0, rate.offer)
        if has_faster_peer:
            limit.record(1, 1 - position.script_step / NUM_STEPS)
        learner.schedule = Schedule(are_rates_behind=float(limit.are_all_behind))
        position.script_step, data.num_updates_in_pass = run_step_at(step + 1), index + 1
        own_count.after_updates(1)
    return rates


def by_steps(at):
    return at.step / NUM_STEPS


@pytest.mark.parametrize("share_at", [by_steps, lambda at: 0.9 * (at.step >= 310)], ids=["smooth", "once"])
def test_rate_that_falls_by_half_of_the_steps_is_refused(share_at):
    with pytest.raises(UnsupportedError, match="recipe_step"):
        simulate(share_at)


@pytest.mark.parametrize(
    "share_at",
    [
        pytest.param(lambda at: at.epoch / NUM_EPOCHS, id="per epoch"),
        pytest.param(lambda at: max(at.epoch - (at.index == 0), 0) / NUM_EPOCHS, id="after the epoch's first step"),
        pytest.param(lambda at: (at.epoch + at.index / at.length) / NUM_EPOCHS, id="share of the pass"),
        pytest.param(lambda at: (at.epoch * PER_EPOCH + at.index) / NUM_STEPS, id="step from the epoch"),
        pytest.param(lambda at: max(1 - (at.step + 1) / 200, 0), id="only a warm-up"),
    ],
)
def test_rate_that_needs_no_more_steps_is_accepted(share_at):
    simulate(share_at)


@pytest.mark.parametrize("first_lagging_step", range(140, 155))
def test_length_is_tested_anywhere_in_a_pass_without_raising_the_rate(first_lagging_step):
    def run_step_at(step):
        return step + 200 * (step >= first_lagging_step) + max(step - first_lagging_step, 0)

    rates = simulate(lambda at: (at.epoch + at.index / at.length) / NUM_EPOCHS, run_step_at)
    assert rates == pytest.approx(sorted(rates, reverse=True))
    assert rates == pytest.approx([1 - 2 * step / NUM_STEPS for step in range(NUM_STEPS // 2)], abs=2.1 / NUM_STEPS)
    with pytest.raises(UnsupportedError):
        simulate(by_steps, run_step_at)


def test_slow_loop_is_accepted_beside_one_that_keeps_up():
    simulate(by_steps, has_faster_peer=True)


def test_loop_may_lack_the_steps_of_its_reserve():
    simulate(by_steps, lambda step: step + math.floor(MAX_LEAD))
    with pytest.raises(UnsupportedError):
        simulate(by_steps, lambda step: step + math.floor(MAX_LEAD) + 1)


def prepare(accelerator, run, num_batches):
    own = accelerator(run, length={"num_epochs": 1})
    model = make_model()
    loader = DataLoader(torch.arange(4 * num_batches) % 22, 4)
    return own, *own.prepare(model, torch.optim.AdamW(model.parameters(), lr=0.01), loader)


@pytest.fixture
def late_loop(run, accelerator, monkeypatch, tmp_path):
    """Return a function that runs a loop of 40 steps, of which only 10 are left. It saves at intervals and its end."""

    positions = []

    def train(interval, growth, recipe_learners=1, num_by_hand=1, writes_file=False):
        def steps(own, model, optimizer, loader):
            for number, batch in enumerate(loader, 1):
                own.backward(model(batch).square().mean())
                positions.append((number, len(loader)))
                if number % num_by_hand == 0:
                    optimizer.step()
                    optimizer.zero_grad()
                    yield number // num_by_hand

        shared_run = run(recipe_learners=recipe_learners)
        own, *objects = prepare(accelerator, shared_run, 40 * num_by_hand)
        list(itertools.islice(steps(own, *objects), 30))  # This process stands for the other learners.
        attached.loop_of(own).leave(permanently=False)
        attached.loop_of(own).detach()
        own, model, *objects = prepare(accelerator, shared_run, 40 * num_by_hand)
        for step in steps(own, model, *objects):
            training = attached.loop_of(own).training
            if step == 9:
                schedule = training.member.learner.schedule._replace(batch_growth=growth)
                monkeypatch.setattr(type(training.member.learner), "schedule", schedule)
            if step != 40 and (not interval or step % interval):
                continue
            if writes_file:
                (tmp_path / "out").mkdir(exist_ok=True)
                save_file(model.state_dict(), tmp_path / "out" / "model.safetensors")
            else:
                own.save_model(model, tmp_path / "out")
        assert_holds_global(shared_run, model)
        assert all(number <= length for number, length in positions)
        assert positions[-1][0] == positions[-1][1], "the length is exact at the last batch"
        return own, model, training

    return train


@pytest.mark.parametrize(
    ("interval", "growth", "last_save", "fails"),
    [
        (4, 2.0, None, True),
        (3, 2.0, None, True),
        (3, 2.0, "save_state", True),
        (4, 2.0, "save_model", False),
        (4, 2.0, "save_file", False),
        (None, 2.0, None, False),
        (4, 1.05, None, False),
    ],
)
def test_loop_fails_if_its_last_save_is_from_the_middle_of_the_run(
    late_loop, tmp_path, capsys, interval, growth, last_save, fails
):
    own, model, training = late_loop(interval, growth)
    if last_save == "save_model":
        own.save_model(model, tmp_path / "out")
    elif last_save == "save_file":
        save_file(model.state_dict(), tmp_path / "final.safetensors")
    elif last_save == "save_state":
        own.save_state(tmp_path / "state")
    if fails:
        assert_rejected(capsys, training.after_script, "also save after the loop")
    else:
        training.after_script()


@pytest.mark.parametrize(
    ("interval", "growth", "options", "num_steps"),
    [
        (4, 1.05, {}, 40),
        (3, 1.05, {}, 40),
        (3, 1.05, {"num_by_hand": 2}, 40),
        (3, 1.05, {"writes_file": True}, 40),
        (4, 1.15, {}, 10),
        (None, 1.05, {}, 10),
        (4, 1.0, {"recipe_learners": 2}, 10),
    ],
)
def test_late_loop_takes_its_other_steps_only_if_it_saves_by_its_count(
    late_loop, tmp_path, interval, growth, options, num_steps
):
    _, model, training = late_loop(interval, growth, **options)
    assert training.num_updates == num_steps
    saved = load_file(tmp_path / "out" / "model.safetensors") if interval else {}
    is_final = all(name in saved and torch.equal(saved[name], value) for name, value in model.state_dict().items())
    assert is_final == (num_steps == 40)


@pytest.mark.parametrize(("interval", "fails"), [(3, True), (1, False)], ids=["save", "moving average"])
def test_state_dict_within_a_pass_counts_as_a_save(late_loop, capsys, interval, fails):
    *_, training = late_loop(interval, 2.0, writes_file=True)
    if fails:
        assert_rejected(capsys, training.after_script, "after 9 of its 10 steps")
    else:
        training.after_script()


@pytest.mark.parametrize("has_other_saved", [False, True])
def test_launcher_fails_only_if_no_learner_has_made_the_last_save(late_loop, monkeypatch, tmp_path, has_other_saved):
    monkeypatch.setenv("HF_DILOCO_SAVED_MARKER", str(tmp_path / "saved"))
    monkeypatch.setenv("HF_DILOCO_SHARED_DIRECTORY", "1")
    markers = SaveMarkers(tmp_path / "saved")
    own, _, training = late_loop(3, 2.0)
    own.save_state(tmp_path / "state")
    training.after_script()
    if has_other_saved:
        markers.mark_saved(training.member.learner.run_key)
    assert (f"in {tmp_path / 'out'} was after 9 of its 10 steps" in markers.take_problem()) != has_other_saved
    assert not markers.take_problem()


def test_late_loop_leaves_its_last_save_to_a_learner_in_the_same_directory(late_loop, monkeypatch):
    clock = itertools.count(step=60)
    monkeypatch.setattr(after_run, "time", SimpleNamespace(monotonic=lambda: next(clock)))
    monkeypatch.setattr(after_run.AfterRun, "_is_result_saved", lambda _: True)
    with pytest.raises(SystemExit, match="0"):
        late_loop(4, 1.0)
