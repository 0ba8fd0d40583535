"""Tests that a Trainer's callbacks reach the steps that they wait for, although a new process skips steps."""

import copy
import dataclasses
import io
import json
import pickle
from functools import partial
from types import SimpleNamespace

import msgspec
import pytest
import torch
import yaml
from test_distributed_data import learner, table
from transformers import TrainerCallback, TrainerControl, TrainerState
from transformers.trainer_callback import CallbackHandler, DefaultFlowCallback

from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.integrations.shared.overrides import Hooks, Override
from hf_diloco.integrations.trainer.adapter import _call_event
from hf_diloco.integrations.trainer.callbacks.merged_steps import MergedSteps
from hf_diloco.integrations.trainer.callbacks.missed_steps import MAX_MISSED_STEPS, MissedSteps
from hf_diloco.integrations.trainer.callbacks.watched_step import Comparisons, WatchedStep
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.learner.model.stash import Stash
from hf_diloco.learner.model.stored import Rows

pytestmark = pytest.mark.fast


class Asks(TrainerCallback):
    """Calls a function with the count before each step."""

    def __init__(self, function):
        self.function = function
        self.seen = []

    def on_step_begin(self, args, state, control, **kwargs):
        self.seen.append(copy.copy(state.global_step))
        self.function(state.global_step)


def restart(*callbacks, resumed_at=0, num_steps=6, gather=lambda own: [own], model=None, merged=None):
    """Send the events of a process that joins at step 40, and return its `MissedSteps`."""
    handler = CallbackHandler([DefaultFlowCallback()], model, None, None, None)
    handler.callbacks = list(callbacks)
    state, control = TrainerState(global_step=40 if resumed_at else 0, max_steps=100), TrainerControl()
    parameters = ModelParameters(model or torch.nn.Linear(1, 1))
    member = SimpleNamespace(parameters=parameters, data=SimpleNamespace(gather=gather))
    merged = merged or SimpleNamespace(update=lambda: None, rows_without=lambda step: {})
    missed = MissedSteps(handler, member, range(resumed_at, 40), Hooks(), merged)
    handler.on_train_begin(None, state, control)
    Override(handler, "call_event", partial(_call_event, missed))
    handler.on_epoch_begin(None, state, control)
    for step in range(41, 41 + num_steps):
        handler.on_step_begin(None, state, control)
        for _ in range(8):
            handler.on_substep_end(None, state, control)
        state.global_step += 1
        handler.on_step_end(None, state, control)
        assert type(state.global_step) is int
        assert not control.should_training_stop
        state.global_step = step
        missed.after_step(step)
    return missed


UNCHANGED = [0, 41, 42, 43, 44, 45]
CASES = {
    "set-up": (lambda step: step == 0, UNCHANGED),
    "periodic": (lambda step: step > 0 and step % 5 == 0, UNCHANGED),
    "threshold": (lambda step: step >= 10, UNCHANGED),
    "later step": (lambda step: step == 41, UNCHANGED),
    "last skipped step": (lambda step: step == 40, [0, 40, 41, 43, 44, 45]),
    "phase": (lambda step: step == 10, [0, 10, 11, 43, 44, 45]),
    "float": (lambda step: step != 10.0, [0, 10, 11, 43, 44, 45]),
    "offset": (lambda step: step + 1 == 10, [0, 9, 10, 43, 44, 45]),
    "two phases": (lambda step: step in (20, 10), [0, 10, 11, 20, 21, 45]),
    "passed meanwhile": (lambda step: step in (10, 42), [0, 10, 11, 42, 43, 45]),
    "behind a guard": (lambda step: step < 10 or step == 10, [0, 10, 11, 43, 44, 45]),
    "hidden at step 0": (lambda step: step in (0, 10), [0, 41, 10, 11, 44, 45]),
}


@pytest.mark.parametrize("case", CASES)
def test_callback_sees_only_the_skipped_steps_that_it_asks_for(case):
    function, expected = CASES[case]
    callback, other = Asks(function), Asks(str)
    missed = restart(callback, other)
    assert (callback.seen, other.seen) == (expected, UNCHANGED)
    assert missed.is_done
    assert not missed.doubtful_callbacks


def test_resumed_callback_sees_only_the_steps_since_its_checkpoint():
    callback = Asks(lambda step: step in (0, 29, 30))
    assert not restart(callback, resumed_at=30).doubtful_callbacks
    assert callback.seen == [40, 30, 31, 43, 44, 45]


def test_ranks_see_the_same_steps_if_only_one_compares_them():
    def gather(own):
        return [own, {("Asks", 0): Comparisons(equal={10})} if isinstance(own, dict) else own]

    callback = Asks(str)
    restart(callback, gather=gather)
    assert callback.seen == CASES["phase"][1]


@pytest.mark.parametrize("num_steps", [MAX_MISSED_STEPS, MAX_MISSED_STEPS + 1])
def test_callback_with_too_many_steps_is_named_instead(num_steps):
    steps = range(2, 2 + num_steps)
    callback = Asks(lambda step: step in steps)
    names = restart(callback, num_steps=20).doubtful_callbacks
    shown = [step for step in callback.seen if step in steps]
    assert (shown, names) == ((list(steps), []) if num_steps == MAX_MISSED_STEPS else ([], ["Asks"]))


def test_step_in_a_table_is_shown_but_does_not_stop_the_run_again():
    class Stops(TrainerCallback):
        def __init__(self):
            self.steps = {10: "pause"}

        def on_train_begin(self, args, state, control, model, **kwargs):
            model.bias.requires_grad_(False)

        def on_step_end(self, args, state, control, **kwargs):
            control.should_training_stop = bool(self.steps.pop(state.global_step, None))

    callback = Stops()
    assert restart(callback, model=torch.nn.Linear(1, 1)).doubtful_callbacks == ["Stops"]
    assert not callback.steps


class Saves(TrainerCallback):
    def __init__(self, is_due):
        self.is_due = is_due
        self.saved = []

    def on_step_end(self, args, state, control, **kwargs):
        if self.is_due(state.global_step):
            self.saved.append(copy.copy(state.global_step))


@pytest.mark.parametrize(
    ("is_due", "saved"),
    [
        (lambda step: step in (10, 43), [43]),
        (lambda step: step in (42, 43), [42, 43]),
        (lambda step: not step < 10 and step % 5 == 0, [45]),
    ],
)
def test_save_after_a_skipped_step_is_not_repeated(is_due, saved):
    callback = Saves(is_due)
    assert restart(callback).doubtful_callbacks == ["Saves"]
    assert callback.saved == saved


def test_history_that_a_callback_keeps_after_each_step_has_plain_integers():
    history = []
    restart(Saves(history.append))
    assert msgspec.json.encode(history) == b"[1,42,43,44,45,46]"


def test_watched_count_is_stored_and_printed_as_an_integer():
    step, file = WatchedStep(7), io.BytesIO()
    torch.save(step, file)
    file.seek(0)
    copies = [torch.load(file, weights_only=True), pickle.loads(pickle.dumps(step)), copy.deepcopy(step)]
    copies += [json.loads(json.dumps(step)), yaml.safe_load(yaml.safe_dump(step)), yaml.safe_load(yaml.dump(step))]
    assert {(type(one), one) for one in copies} == {(int, 7)}
    assert (f"{step} {step!r} {step:03d}", step + 0.5, 9 - step, {7: "found"}[step]) == ("7 7 007", 7.5, 2, "found")


def test_callback_can_give_the_count_to_strict_serializers(tmp_path):
    lines = []

    def store(step):
        torch.save({"steps": [step]}, tmp_path / "file")
        assert b"builtin" not in (tmp_path / "file").read_bytes()
        assert yaml.dump([step], Dumper=yaml.CSafeDumper) == f"- {step}\n"
        lines.append(msgspec.json.encode(step))

    save = torch.save
    assert restart(Asks(store)).doubtful_callbacks == ["Asks"]
    assert list(map(int, lines)) == UNCHANGED
    assert torch.save is save


def test_callback_with_another_error_is_called_once():
    callback = Asks(lambda step: 1 / step)
    with pytest.raises(ZeroDivisionError):
        restart(callback)
    assert callback.seen == [0]


@pytest.mark.parametrize("is_hidden", [False, True])
def test_new_process_unfreezes_its_layer_or_names_the_callback(run, caplog, is_hidden):
    def freeze(step):
        step = int(step) if is_hidden else step
        if step in (0, 3):
            layer.requires_grad_(step == 3)

    first = run()
    first.train(learner(first, 0, table(32), num_train_epochs=1))
    second = run(may_extend=True)
    trainer = learner(second, 0, table(32), num_train_epochs=2, logging_steps=1)
    layer = trainer.model.layers[0]
    trainer.remove_callback(trainer.recorder)
    trainer.add_callback(Asks(freeze))
    second.train(trainer)

    assert layer.weight.requires_grad != is_hidden
    assert [log["step"] for log in trainer.state.log_history if "loss" in log] == list(range(9, 17))
    assert ("(Asks)" in caplog.text) == is_hidden


@pytest.mark.parametrize("event", ["on_train_begin", "on_epoch_begin", "on_step_begin", "on_step_end"])
def test_later_events_are_replayed_only_for_the_callback_that_froze(caplog, event):
    class Thaws(TrainerCallback):
        def act(self, name, step):
            assert not vars(self)
            if name == event and int(step) <= 1:
                model.bias.requires_grad_(False)
            if name == "on_step_end" and step == 10:
                model.bias.requires_grad_(True)

    for name in event, "on_step_end":
        setattr(Thaws, name, lambda self, args, state, *_, name=name, **kwargs: self.act(name, state.global_step))
    model, saves = torch.nn.Linear(1, 1), Saves(lambda step: step in (10, 43))
    restart(Thaws(), saves, model=model)
    assert model.bias.requires_grad
    assert saves.saved == [43]
    assert "from global_step 9 to 10 for the callback Thaws" in caplog.text
    assert "Saves" not in caplog.text


def test_replayed_beginning_of_a_step_does_not_repeat_the_save_at_its_end():
    class WarmsUp(Saves):
        def on_step_begin(self, args, state, control, **kwargs):
            self.is_warming_up = state.global_step < 9

    callback = WarmsUp(lambda step: step % 5 == 0)
    restart(callback)
    assert callback.saved == [45]


@pytest.mark.parametrize("is_deferred", [False, True])
@pytest.mark.parametrize(("steps", "num_kept"), [((10,), 0), ((39,), 0), ((40,), 1), ((10, 42), 1)])
def test_replayed_edit_is_undone_if_the_run_has_passed_its_step(steps, num_kept, is_deferred):
    class Edits(TrainerCallback):
        num_edits = 0

        def on_step_begin(self, args, state, control, **kwargs):
            self.is_due = state.global_step in steps
            if not is_deferred:
                self.on_step_end()

        def on_step_end(self, *args, **kwargs):
            if self.is_due:
                self.is_due = False
                self.num_edits += 1
                model.weight.data = model.weight.data + 1
                model.frozen.add_(1)
                model.running_mean = model.running_mean + 1
                model.unsaved.add_(1)

    model, callback = torch.nn.BatchNorm1d(1), Edits()
    model.frozen = torch.nn.Parameter(torch.zeros(1), requires_grad=False)
    model.register_buffer("unsaved", torch.zeros(1), persistent=False)
    restart(callback, Asks(lambda step: model.bias.data.add_(1)), model=model)
    assert callback.num_edits == model.unsaved.item() == len(steps)
    assert [model.weight.item() - 1, model.frozen.item(), model.running_mean.item()] == [num_kept] * 3
    assert model.bias.item() == 6


class InitializesLayer(TrainerCallback):
    def __init__(self, layer):
        self.layer = layer

    def on_train_begin(self, *args, **kwargs):
        self.layer.weight.data.zero_()


@pytest.mark.parametrize(("resumed_at", "expected"), [(0, 1), (30, 0)])
def test_start_of_training_is_undone_unless_the_script_resumes(caplog, resumed_at, expected):
    model = torch.nn.LayerNorm(1)
    restart(InitializesLayer(model), model=model, resumed_at=resumed_at)
    assert model.weight.item() == expected
    assert ("InitializesLayer changes 'weight'" in caplog.text) == bool(expected)


def test_start_of_training_stays_in_what_the_run_has_not_merged():
    class FillsTeacher(InitializesLayer):
        def on_train_begin(self, *args, **kwargs):
            super().on_train_begin()
            model.teacher.fill_(2)

    model = torch.nn.LayerNorm(2)
    model.teacher = torch.nn.Parameter(torch.zeros(1), requires_grad=False)
    merged = SimpleNamespace(update=lambda: None, rows_without=lambda step: {"weight": [Rows(1, 2)]})
    restart(FillsTeacher(model), model=model, merged=merged)
    assert (model.weight.tolist(), model.teacher.item()) == ([1, 0], 2)


def test_batches_of_a_replayed_step_share_one_copy_of_the_model(monkeypatch):
    class Edits(Asks):
        def on_substep_end(self, *args, **kwargs):
            if self.seen[-1] == 39:
                model.bias.data.add_(1)
                model.mask.fill_(True)

    copied, put = [], Stash.put
    monkeypatch.setattr(Stash, "put", lambda self, tensor: copied.append(tensor) or put(self, tensor))
    model, callback = torch.nn.LayerNorm(1), Edits(lambda step: step == 39)
    model.register_buffer("mask", torch.tensor(False))
    model.register_buffer("phase", torch.tensor(1j, dtype=torch.complex128))
    restart(callback, model=model)
    assert (model.bias.item(), model.mask.item()) == (0, False)
    assert len(copied) == len(list(model.parameters())) + len(model.state_dict())  # for step 0, and for step 39


def test_pruned_weights_stay_zero_through_the_repeated_first_step():
    class Masks(TrainerCallback):
        def on_step_begin(self, *args, **kwargs):
            self.mask = model.bias != 0

        def on_step_end(self, *args, **kwargs):
            model.bias.data.mul_(self.mask)

    model = torch.nn.LayerNorm(1)
    optimizer = TrainerCallback()
    optimizer.on_substep_end = lambda *args, **kwargs: setattr(model.bias, "data", model.bias.data + 1)
    restart(Masks(), optimizer, model=model)
    assert model.bias.item() == 0


@pytest.mark.parametrize(
    ("step", "run_step", "has_peers", "expected"),
    [
        (19, 40, False, [0, 0]),
        (20, 40, False, [1, 0]),
        (30, 40, False, [1, 1]),
        (21, 38, False, [0, 0]),  # Trainer's count is two steps ahead of the run's.
        (25, 40, True, [0, 0]),
    ],
)
def test_replayed_edit_stays_in_the_fragments_that_lack_its_step(step, run_step, has_peers, expected):
    model = torch.nn.Embedding.from_pretrained(torch.zeros(2, 3), freeze=False)
    fragments = sorted(FragmentLayout.build({"weight": (2, 3)}, 2).fragments, key=lambda one: one.slices[0].first_row)
    last_merges = list(zip(fragments, [20, 30], strict=True))
    member = SimpleNamespace(
        learner=SimpleNamespace(global_step=run_step),
        num_missed_steps=run_step,
        has_peers=lambda: has_peers,
        data=SimpleNamespace(gather=lambda own: [last_merges]),
    )
    merged = MergedSteps(member, range(40))
    last_merges[0] = fragments[0], 41  # This merge precedes the replay, so only a peer can have brought the edit.
    restart(Asks(lambda count: count == step and model.weight.data.add_(1)), model=model, merged=merged)
    assert model.weight.tolist() == [[value] * 3 for value in expected]


class Profiles(TrainerCallback):
    def __init__(self, start, stop):
        self.start, self.stop, self.is_running, self.ends = start, stop, False, []

    def on_step_begin(self, args, state, control, **kwargs):
        if state.global_step == self.start:
            self.switch(True)

    def on_step_end(self, args, state, control, **kwargs):
        self.ends.append(state.global_step.real)
        if state.global_step == self.stop:
            self.switch(False)

    def switch(self, is_running):
        self.is_running = is_running


@pytest.mark.parametrize("stop", [11, 12, 15, 40, 41, 42, 44])
def test_what_a_replayed_step_switches_on_is_switched_off(stop):
    callback = Profiles(10, stop)
    restart(callback)
    assert not callback.is_running
    assert callback.ends == [1, 42, 43, 44, 45, 46], "a skipped end would overwrite its results"


def test_skipped_end_is_named_and_keeps_what_hooks_may_use(caplog):
    class Captures(Profiles):
        def switch(self, is_running):
            self.is_running, self.activations = is_running, [] if is_running else None

    callback = Captures(10, 20)
    restart(callback)
    assert (callback.is_running, callback.activations) == (False, [])
    assert "Captures waits for global_step 20 in on_step_end" in caplog.text


@pytest.mark.parametrize("end", ["none", "later bound", "later step"])
def test_flag_outlasts_an_unrelated_skipped_step(end, caplog):
    class Reports(Profiles):
        def on_step_end(self, args, state, control, **kwargs):
            if state.global_step == 12:
                print(self.is_running)

    class EndsAtBound(Profiles):
        def on_step_end(self, args, state, control, **kwargs):
            Reports.on_step_end(self, args, state, control)
            if state.global_step >= self.stop:
                self.switch(False)

    class EndsAtStep(Profiles):
        def on_step_end(self, args, state, control, **kwargs):
            Reports.on_step_end(self, args, state, control)
            if state.global_step == self.stop:
                self.switch(False)

    callback = {"none": Reports, "later bound": EndsAtBound, "later step": EndsAtStep}[end](10, 90)
    restart(callback)
    assert callback.is_running
    assert "switched off" not in caplog.text


def test_stopped_profiler_can_be_read_but_writes_no_trace():
    class Traces(Profiles):
        def switch(self, is_running):
            if is_running:
                self.profiler.start()
            else:
                self.profiler.stop()

    callback, traces = Traces(10, 15), []
    callback.profiler = torch.profiler.profile(on_trace_ready=traces.append)
    restart(callback)
    assert not torch.autograd._profiler_enabled()
    assert callback.profiler.events() is not None
    assert not traces


def test_replayed_torch_profiler_is_stopped():
    callback, profiler = Profiles(10, 15), torch.autograd.profiler.profile()
    callback.switch = lambda is_running: profiler.__enter__() if is_running else profiler.__exit__(None, None, None)
    restart(callback)
    is_running = torch.autograd._profiler_enabled()
    if is_running:
        callback.switch(False)
    assert (profiler.entered, is_running) == (True, False)
    with torch.profiler.profile() as later:
        torch.ones(2).sum()
    assert "aten::sum" in {event.key for event in later.key_averages()}


@pytest.mark.parametrize(
    ("old_phase", "is_due", "saved"),
    [
        (1, lambda step: step in (20, 43), [43]),
        (None, lambda step: step % 11 == 0, [44]),
        (None, lambda step: step in (5, 43), [43]),
    ],
)
def test_replayed_phase_does_not_repeat_an_unrelated_save(old_phase, is_due, saved):
    class Phases(Saves):
        phase = old_phase

        def on_step_begin(self, args, state, control, **kwargs):
            self.phase = 2 if state.global_step == 10 else self.phase

    callback = Phases(is_due)
    restart(callback)
    assert (callback.phase, callback.saved) == (2, saved)


@dataclasses.dataclass(frozen=True)
class Freezes(TrainerCallback):
    layer: torch.nn.Module

    def on_train_begin(self, *args, **kwargs):
        self.layer.bias.requires_grad_(False)

    def on_step_end(self, args, state, control, **kwargs):
        if state.global_step == 10:
            self.layer.bias.requires_grad_(True)


class Forwards:
    def __init__(self, inner):
        object.__setattr__(self, "inner", inner)

    def __getattr__(self, name):
        return getattr(self.inner, name)

    def __setattr__(self, name, value):
        setattr(self.inner, name, value)


@pytest.mark.parametrize("wrap", [lambda callback: callback, Forwards], ids=["frozen dataclass", "__getattr__"])
def test_callback_that_takes_no_attribute_is_replayed(wrap):
    model = torch.nn.Linear(1, 1)
    callback = wrap(Freezes(model))
    attributes = dict(vars(callback))
    restart(callback, model=model)
    assert model.bias.requires_grad
    assert vars(callback) == attributes


def test_callback_with_only_slots_is_replayed():
    class Slots:
        __slots__ = ("inner",)
        __getattr__ = Forwards.__getattr__

    callback = Slots()
    callback.inner = Asks(lambda step: step == 10 or hash(step))
    restart(callback)
    assert callback.inner.seen == CASES["phase"][1]


@pytest.mark.parametrize("step", [None, 0, 3], ids=["on_train_begin", "step 0", "step 3"])
def test_new_process_does_not_reset_a_trained_layer_again(run, caplog, step):
    first = run()
    first.train(learner(first, 0, table(32), num_train_epochs=1))
    second = run(may_extend=True)
    trainer = learner(second, 0, table(32), num_train_epochs=2)
    layer = trainer.model.layers[2]
    callback = (
        InitializesLayer(layer) if step is None else Asks(lambda seen: seen == step and layer.weight.data.zero_())
    )
    trainer.add_callback(callback)
    second.train(trainer)
    assert (3 in callback.seen) if step == 3 else ("changes 'layers.2.weight'" in caplog.text)
    # Eight steps at a rate of at most 0.001 move no weight this far.
    torch.testing.assert_close(second.syncer.model()[0], first.syncer.model()[0], rtol=0, atol=0.02)
