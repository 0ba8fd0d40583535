"""Tests for a loop that starts from step 0 when the run has few steps left."""

import itertools
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file, save_file
from test_attached_loop import accelerator, assert_holds_global, assert_rejected, make_model
from torch.utils.data import DataLoader

from hf_diloco.integrations.loop import after_run, attached
from hf_diloco.integrations.loop.empty_steps.counting import LoopCount
from hf_diloco.processes.save_markers import SaveMarkers

__all__ = ["accelerator"]

pytestmark = pytest.mark.fast

NUM_STEPS, NUM_LEFT = 40, 10


def prepare(accelerator, run, num_batches):
    own = accelerator(run, length={"num_epochs": 1})
    model = make_model()
    loader = DataLoader(torch.arange(4 * num_batches) % 22, 4)
    return own, *own.prepare(model, torch.optim.AdamW(model.parameters(), lr=0.01), loader)


@pytest.fixture
def late_loop(run, accelerator, tmp_path):
    """Return a function that runs a loop of 40 steps, of which only 10 are left. It saves at intervals and its end."""

    positions = []

    def train(interval, *, recipe_learners=1, num_by_hand=1, writes_file=False, restores_optimizer=False):
        def steps(own, model, optimizer, loader):
            for number, batch in enumerate(loader, 1):
                own.backward(model(batch).square().mean())
                positions.append((number, len(loader)))
                if number % num_by_hand == 0:
                    optimizer.step()
                    optimizer.zero_grad()
                    yield number // num_by_hand

        shared_run = run(recipe_learners=recipe_learners)
        own, model, earlier_optimizer, loader = prepare(accelerator, shared_run, NUM_STEPS * num_by_hand)
        # This process stands for the other learners.
        list(itertools.islice(steps(own, model, earlier_optimizer, loader), NUM_STEPS - NUM_LEFT))
        attached.loop_of(own).leave(permanently=False)
        attached.loop_of(own).detach()
        own, model, optimizer, loader = prepare(accelerator, shared_run, NUM_STEPS * num_by_hand)
        if restores_optimizer:
            optimizer.load_state_dict(earlier_optimizer.state_dict())
        for step in steps(own, model, optimizer, loader):
            if step != NUM_STEPS and (not interval or step % interval):
                continue
            if writes_file:
                (tmp_path / "out").mkdir(exist_ok=True)
                save_file(model.state_dict(), tmp_path / "out" / "model.safetensors")
            else:
                own.save_model(model, tmp_path / "out")
        assert_holds_global(shared_run, model)
        assert all(number <= length for number, length in positions)
        assert positions[-1][0] == positions[-1][1], "the length is exact at the last batch"
        return own, model, attached.loop_of(own).training

    return train


@pytest.fixture
def without_empty_steps(monkeypatch):
    """Treat the loop as one whose steps cannot be derived from its batches."""
    monkeypatch.setattr(LoopCount, "follows_run", False)


@pytest.mark.parametrize(
    ("interval", "options"),
    [(4, {}), (3, {}), (None, {}), (3, {"num_by_hand": 2}), (3, {"writes_file": True}), (4, {"recipe_learners": 2})],
)
def test_late_loop_reaches_its_last_step_and_saves_the_final_model(late_loop, tmp_path, capsys, interval, options):
    _, model, training = late_loop(interval, **options)
    training.after_script()
    assert training.num_updates == NUM_STEPS
    torch.testing.assert_close(load_file(tmp_path / "out" / "model.safetensors"), model.state_dict(), rtol=0, atol=0)
    assert "RUN_DIR/model" not in capsys.readouterr().err


def test_loop_with_a_checkpoint_of_its_own_is_taken_to_count_on_from_the_run(late_loop):
    *_, training = late_loop(None, restores_optimizer=True)
    assert training.num_updates == NUM_LEFT


@pytest.mark.usefixtures("without_empty_steps")
@pytest.mark.parametrize(
    ("interval", "last_save", "fails"),
    [
        (4, None, True),
        (3, None, True),
        (3, "save_state", True),
        (4, "save_model", False),
        (4, "save_file", False),
        (None, None, False),
    ],
)
def test_loop_fails_if_its_last_save_is_from_the_middle_of_the_run(
    late_loop, tmp_path, capsys, interval, last_save, fails
):
    own, model, training = late_loop(interval)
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


@pytest.mark.usefixtures("without_empty_steps")
@pytest.mark.parametrize(("interval", "fails"), [(3, True), (1, False)], ids=["save", "moving average"])
def test_state_dict_within_a_pass_counts_as_a_save(late_loop, capsys, interval, fails):
    *_, training = late_loop(interval, writes_file=True)
    if fails:
        assert_rejected(capsys, training.after_script, "after 9 of its 10 steps")
    else:
        training.after_script()


@pytest.mark.usefixtures("without_empty_steps")
@pytest.mark.parametrize("has_other_saved", [False, True])
def test_launcher_fails_only_if_no_learner_has_made_the_last_save(late_loop, monkeypatch, tmp_path, has_other_saved):
    monkeypatch.setenv("HF_DILOCO_SAVED_MARKER", str(tmp_path / "saved"))
    monkeypatch.setenv("HF_DILOCO_SHARED_DIRECTORY", "1")
    markers = SaveMarkers(tmp_path / "saved")
    own, _, training = late_loop(3)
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
        late_loop(4)
