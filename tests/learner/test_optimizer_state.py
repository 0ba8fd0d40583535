"""Tests for summarizing an inner optimizer, and for starting another from the summary."""

import copy
import logging
import math

import pytest
import torch
from support.quantized_adam import AdamW8bit, OpaqueMoment, QuantizedMoment

from hf_diloco.algorithm.optimizer_summary import SummaryLayout
from hf_diloco.learner.model.adam_state import flat_blocks
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.learner.optimizer.state import OptimizerState
from hf_diloco.learner.optimizer.step_scaling import StepScaling
from hf_diloco.learner.ranks.agreement import OneRank
from hf_diloco.protocol.schedule import Schedule

pytestmark = pytest.mark.fast

SHAPES = {"matrix": (24, 16), "experts": (3, 8, 5), "vector": (7,), "scalar": ()}


def deviations(shape):
    """Return an outer product, whose squares a summary holds exactly except for rounding."""
    product = torch.ones(())
    for size in shape:
        product = product.unsqueeze(-1) * torch.logspace(0, -0.5, size)
    return product


class Process:
    """An optimizer whose gradients are signal of a constant size, or noise whose size falls with the batch."""

    def __init__(self, kind=torch.optim.AdamW, *, shapes=SHAPES, batch=1, max_norm=math.inf, is_noise=False, **options):
        self.weights = torch.nn.ParameterDict([(name, torch.zeros(shape)) for name, shape in shapes.items()])
        self.optimizer = kind(list(self.weights.values()), lr=1e-3, **options)
        parameters = ModelParameters(self.weights)
        self.state = OptimizerState(0, [self.optimizer], parameters.stored, OneRank(), parameters.gathering)
        self.state.step_examples = self.batch = batch
        self.max_norm, self.is_noise = max_norm, is_noise
        self.schedule = Schedule()

    def join(self, summary):
        self.state.begin_midway(summary)
        return self

    def among(self, num_learners):
        scaling = StepScaling(self.optimizer)
        scaling.begin(1.0)
        scaling.schedule = self.schedule = Schedule(memory_factor=num_learners)
        return self

    def train(self, num_steps, scale=1.0, unused=()):
        for _ in range(num_steps):
            for name, weight in self.weights.items():
                noise = torch.randn_like(weight) / (self.batch * self.schedule.batch_share) ** 0.5
                gradient = scale * deviations(weight.shape) * (noise if self.is_noise else 1)
                weight.grad = None if name in unused else gradient
            limit = self.max_norm * self.schedule.num_clipped_together**0.5
            torch.nn.utils.clip_grad_norm_(self.weights.values(), limit)
            self.optimizer.step()
            self.state.step(self.schedule, self.max_norm)
        return self

    def summary(self):
        return self.state.start_reading()()

    def num_steps(self, name="matrix"):
        return int(self.optimizer.state[self.weights[name]]["step"])

    def moment(self, name="matrix"):
        beta2 = self.optimizer.param_groups[-1]["betas"][1]
        return self.optimizer.state[self.weights[name]]["exp_avg_sq"] / (1 - beta2 ** self.num_steps(name))

    def level(self):
        return float(self.moment().mean())

    def next_rates(self):
        rates = []
        self.optimizer.register_step_pre_hook(lambda one, *_: rates.extend(group["lr"] for group in one.param_groups))
        self.train(1)
        return rates


@pytest.fixture(autouse=True)
def _seed_and_log(caplog):
    torch.manual_seed(0)
    caplog.set_level(logging.INFO, "hf_diloco")


@pytest.mark.parametrize("kind", [torch.optim.Adam, torch.optim.AdamW])
@pytest.mark.parametrize("options", [{}, {"fused": True}, {"foreach": True}, {"amsgrad": True}, {"betas": (0.9, 0.95)}])
def test_replacement_continues_with_the_moments_and_the_step_count(kind, options, caplog):
    old = Process(kind, **options).train(10, scale=3)
    summary = old.summary()
    assert (summary.dtype, summary.shape) == (torch.uint8, (old.state.num_bytes,))
    new = Process(kind, **options).join(summary).train(1)
    old.train(1)
    for name in SHAPES:
        assert new.num_steps(name) == 11
        torch.testing.assert_close(new.moment(name), old.moment(name), rtol=0.15, atol=0)
        torch.testing.assert_close(new.moment(name).mean(), old.moment(name).mean(), rtol=1e-4, atol=0)
    assert not new.state.is_new
    assert new.next_rates() == [1e-3]
    assert caplog.messages == ["[learner 0] its optimizer starts from the run's summary of 10 steps"]


def test_receiver_may_have_another_beta2_and_another_order_of_parameters():
    old = Process().train(10)
    new = Process(shapes=dict(reversed(SHAPES.items())), betas=(0.9, 0.95)).join(old.summary()).train(1)
    assert (new.num_steps(), new.level()) == (11, pytest.approx(old.level(), rel=1e-3))


@pytest.mark.parametrize("num_steps", [2, 20, 100])
@pytest.mark.parametrize(("num_senders", "num_receivers"), [(8, 1), (1, 8), (8, 8)])
def test_summary_is_the_true_moment_with_a_raised_beta2(num_steps, num_senders, num_receivers):
    true_level = float(deviations(SHAPES["matrix"]).square().mean())
    old = Process(betas=(0.9, 0.95)).among(num_senders).train(num_steps)
    new = Process(betas=(0.9, 0.95)).among(num_receivers).join(old.summary()).train(3)
    assert (new.num_steps(), new.level()) == (num_steps + 3, pytest.approx(true_level, rel=1e-3))


def test_reset_keeps_sound_state_that_had_a_raised_beta2_since_the_summary():
    process = Process(betas=(0.9, 0.95)).among(8).train(5)
    summary = process.summary()
    process.train(200, scale=1.5).state.reset(summary)
    assert process.num_steps() == 205


def test_restored_state_is_kept_unless_a_rollback_discards_it(caplog):
    summary = Process().train(10).summary()
    saved = Process().train(3).optimizer.state_dict()
    kept, undone = Process(), Process()
    for process in (kept, undone):
        process.optimizer.load_state_dict(copy.deepcopy(saved))
    assert kept.join(summary).train(1).num_steps() == 4
    assert not kept.state.is_new
    assert caplog.messages == ["[learner 0] resuming with the restored optimizer state"]
    undone.join(summary).optimizer.state.clear()
    undone.state.begin_empty()
    assert undone.train(1).num_steps() == 11


@pytest.mark.parametrize("scale", [5, 1e6, math.nan])
def test_reset_replaces_the_state_that_the_discarded_steps_have_spoiled(scale):
    process = Process().train(10)
    summary, level = process.summary(), process.level()
    process.train(2, scale).state.reset(summary)
    assert (process.train(1).num_steps(), process.level()) == (11, pytest.approx(level, rel=1e-3))
    assert process.optimizer.state[process.weights["matrix"]]["exp_avg"].max() == pytest.approx(0.1)
    assert not process.state.is_new


def test_reset_keeps_sound_state():
    process = Process().train(10)
    summary = process.summary()
    before = copy.deepcopy(process.train(2, scale=4).optimizer.state_dict()["state"])
    process.state.reset(summary)
    torch.testing.assert_close(process.optimizer.state_dict()["state"], before, rtol=0, atol=0)
    assert process.next_rates() == [1e-3]


@pytest.mark.parametrize(("scale", "num_steps"), [(1.0, 3), (math.nan, 1)])
def test_reset_without_a_summary_only_drops_state_that_is_not_finite(scale, num_steps):
    process = Process().train(2, scale)
    process.state.reset(None)
    assert process.train(1).num_steps() == num_steps


def test_reset_keeps_the_settings_that_an_optimizer_stores_in_its_state():
    process = Process().train(2, math.nan)
    weight = process.weights["matrix"]
    process.optimizer.state[weight] |= {"use_muon": True, "lr_factor": 0.5}
    process.state.reset(None)
    assert process.optimizer.state[weight] == {"use_muon": True, "lr_factor": 0.5}


def with_nan(summary, first_byte):
    return summary.index_fill(0, torch.arange(first_byte, first_byte + 8), 255)


@pytest.mark.parametrize(
    ("options", "change", "reason"),
    [
        ({}, lambda summary: None, "does not exist yet"),
        ({}, lambda summary: summary[:-1], "describes other parameters"),
        ({}, lambda summary: summary[:3], "describes other parameters"),
        ({}, lambda summary: with_nan(summary, 16), "not finite"),
        ({}, lambda summary: with_nan(summary, 32), "not finite"),
        ({"shapes": SHAPES | {"matrix": (16, 24)}}, torch.clone, "describes other parameters"),
        ({"kind": torch.optim.NAdam}, torch.clone, "does not support this optimizer"),
        ({"kind": torch.optim.RMSprop}, torch.clone, "does not support this optimizer"),
    ],
)
def test_process_that_cannot_use_the_summary_warms_up(options, change, reason, caplog):
    new = Process(**options).join(change(Process().train(3).summary())).train(1)
    assert new.state.is_new
    assert new.num_steps() == 1
    assert new.next_rates() == [pytest.approx(1e-3 * 2 / 20)]
    (line,) = caplog.messages
    assert "warmed up over 20 steps" in line
    assert line.endswith(reason)


def test_state_that_is_missing_empty_or_not_finite_is_not_sent():
    assert Process().summary() is None
    assert Process(torch.optim.SGD).train(1).summary() is None
    assert Process().train(1, scale=0).summary() is None
    assert Process().train(1, scale=math.nan).summary() is None


def test_summary_is_written_after_the_first_step_that_is_not_skipped():
    new = Process().join(Process().train(10).summary())
    new.state.step(Schedule(), math.inf)
    assert new.summary() is None
    assert new.train(1).num_steps() == 11


def test_parameter_without_gradients_on_either_side_keeps_its_own_state():
    summary = Process().train(10, unused=["vector"]).summary()
    new = Process().join(summary).train(1, unused=["scalar"]).train(1)
    assert [new.num_steps(name) for name in ("matrix", "vector", "scalar")] == [12, 2, 1]


MACHINES = {
    "noise": ({"is_noise": True}, {"is_noise": True, "batch": 8}),
    "signal": ({}, {"batch": 8}),
    "both clipped": ({"is_noise": True, "max_norm": 1}, {"is_noise": True, "max_norm": 1, "batch": 8}),
    "one clipped": ({"is_noise": True, "max_norm": 5}, {"is_noise": True, "max_norm": 5, "batch": 8}),
    "other limits": ({"max_norm": 0.3}, {"max_norm": 1}),
    "no limit": ({"max_norm": 1}, {}),
    "equal": ({"is_noise": True}, {"is_noise": True}),
}


@pytest.mark.parametrize("machines", MACHINES.values(), ids=MACHINES)
def test_each_of_30_alternating_replacements_gets_the_moment_of_its_own_batch_and_clipping(machines):
    undisturbed = [Process(**options).train(30) for options in machines]
    process = undisturbed[0]
    for turn in range(1, 31):
        process = Process(**machines[turn % 2]).join(process.summary()).train(1)
        assert 2 / 3 < process.level() / undisturbed[turn % 2].level() < 3 / 2
    assert process.num_steps() == 60
    rows = process.moment().mean(1) / undisturbed[0].moment().mean(1)
    assert rows.max() / rows.min() < 1.6


@pytest.mark.parametrize(
    ("schedule", "max_norm"), [(Schedule(batch_share=0.25), math.inf), (Schedule(num_clipped_together=4), 1)]
)
def test_moment_follows_the_share_of_the_batch_and_the_combined_clipping(schedule, max_norm):
    old, new = (Process(batch=4, is_noise=True, max_norm=max_norm) for _ in range(2))
    new.schedule = schedule
    new.join(old.train(30).summary()).train(1)
    assert new.level() / old.level() == pytest.approx(4, rel=0.25)


@pytest.mark.parametrize(("scale", "batch", "ratio"), [(0.11, 1, 1), (0.04, 8, 1 / 8)])
def test_unusual_first_gradient_changes_no_more_than_the_machines_explain(scale, batch, ratio):
    old = Process().train(30)
    new = Process(batch=batch).join(old.summary()).train(1, scale)
    assert new.level() / old.level() == pytest.approx(ratio, rel=0.05)


@pytest.mark.parametrize("scale", [0, 1e-3, 0.09])
def test_tiny_first_gradient_only_postpones_the_summary(scale):
    old = Process().train(50)
    new = Process().join(old.summary()).train(1, scale)
    assert new.state.is_new
    assert new.summary() is None
    assert (new.train(1).num_steps(), new.level()) == (52, pytest.approx(old.level(), rel=0.05))
    assert (new.state.is_new, new.state.found_summary_inflated) == (False, False)


@pytest.mark.parametrize("first_scale", [0, 1])
def test_replacements_do_not_inherit_an_adam_that_one_huge_gradient_has_stalled(first_scale, caplog):
    stalled = Process().train(10).train(1, scale=1e4).train(10)
    new = Process().join(stalled.summary()).train(1, first_scale)
    assert new.next_rates() == [pytest.approx(1e-3 * 2 / 20)]
    assert new.train(28).num_steps() == 30
    assert (new.state.is_new, new.state.found_summary_inflated) == (True, True)
    assert caplog.messages[-1].endswith("is far above its own gradients")
    third = Process().join(new.summary()).train(1)
    assert (third.num_steps(), third.level()) == (31, pytest.approx(Process().train(1).level(), rel=0.05))


def reading_tokens(rows):
    """Return a process whose matrix has gradients only in some rows, as an embedding has."""
    process = Process()
    mask = torch.zeros(24, 1).index_fill(0, torch.tensor(rows), 1) / deviations((24, 1))

    def keep_rows(*_):
        process.weights["matrix"].grad.mul_(mask)

    process.optimizer.register_step_pre_hook(keep_rows)
    return process


@pytest.mark.parametrize(("num_unseen", "is_refused"), [(0, False), (4, False), (6, True), (10, True)])
def test_summary_is_refused_if_it_lacks_most_of_the_tokens(num_unseen, is_refused, caplog):
    summary = reading_tokens(range(10)).train(10).summary()
    new = reading_tokens(range(num_unseen, num_unseen + 10)).join(summary).train(20)
    assert (new.state.is_new, new.state.found_summary_inflated) == (is_refused, False)
    assert new.num_steps() == (20 if is_refused else 30)
    assert caplog.messages[-1].endswith("describes other data") == is_refused


class MuonBesideAdam(torch.optim.Optimizer):
    def __init__(self, weights, lr):
        self.parts = [torch.optim.Muon(weights[:1], lr=lr), torch.optim.AdamW(weights[1:], lr=lr)]
        super().__init__([part.param_groups[0] for part in self.parts], {})

    def step(self):
        for part in self.parts:
            part.step()


def test_adam_beside_muon_gets_the_summary_while_muon_warms_up():
    old = Process(MuonBesideAdam).train(3)
    new = Process(MuonBesideAdam).join(old.summary()).train(1)
    assert [int(state["step"]) for state in new.optimizer.parts[1].state.values()] == [4, 4, 4]
    assert new.next_rates() == pytest.approx([1e-3 * 2 / 20, 1e-3])
    assert not old.join(None).state.is_new
    assert Process().join(old.summary()).train(1).state.is_new


@pytest.mark.parametrize("shape", [(7,), (4, 5), (3, 2, 4), (2, 1, 3, 2)])
def test_blocks_cover_any_range_of_a_flat_partition(shape):
    flat = torch.arange(math.prod(shape))
    for first, last in torch.combinations(torch.arange(len(flat) + 1)).tolist():
        blocks = list(flat_blocks(flat[first:last], first, shape))
        assert torch.equal(torch.cat([block.values.flatten() for block in blocks]), flat[first:last])
        for values, starts in blocks:
            place = tuple(slice(start, start + size) for start, size in zip(starts, values.shape, strict=True))
            assert torch.equal(flat.view(shape)[place], values)


def test_summary_of_8_billion_parameters_has_about_3_megabytes():
    layer = 2 * [(4096, 4096), (1024, 4096), (4096,)] + 3 * [(14336, 4096)]
    shapes = 32 * layer + 2 * [(128256, 4096)]
    assert sum(map(math.prod, shapes)) > 8e9
    assert SummaryLayout({str(index): shape for index, shape in enumerate(shapes)}).num_bytes < 3.2e6


@pytest.mark.parametrize(
    ("moment", "scale", "is_kept"),
    [(QuantizedMoment, 1.0, True), (QuantizedMoment, math.nan, False), (OpaqueMoment, 1.0, True)],
)
def test_reset_drops_quantized_state_only_if_it_is_not_finite(moment, scale, is_kept):
    process = Process(AdamW8bit, moment=moment).train(2, scale=scale)
    process.state.reset(None)
    assert (process.weights["matrix"] in process.optimizer.state) == is_kept


class QuantizedSubclass(AdamW8bit, torch.optim.AdamW):
    """Counts as plain Adam until its first step has created the state."""

    def __init__(self, parameters, lr):
        torch.optim.AdamW.__init__(self, parameters, torch.tensor(lr))
        self.moment = QuantizedMoment


@pytest.mark.parametrize("kind", [AdamW8bit, QuantizedSubclass])
def test_quantized_optimizer_warms_up_and_sends_no_summary(kind):
    summary = Process().train(10).summary()
    new = Process(kind).join(summary).train(1)
    assert new.next_rates() == [pytest.approx(1e-3 * 2 / 20)]
    new.state.reset(summary)
    assert (new.num_steps(), new.num_steps("vector"), new.state.is_new) == (2, 2, True)
    assert Process(kind).train(3).summary() is None
