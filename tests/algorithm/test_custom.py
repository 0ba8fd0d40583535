"""Tests for custom outer optimizers and merge rules, and for when the kernels may replace the reference code."""

import runpy
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from safetensors.torch import load, save
from support.children import DEADLINE_SECONDS
from whole.in_process_world import World

from hf_diloco import Run, SyncerConfig
from hf_diloco.algorithm.arithmetic import Arithmetic
from hf_diloco.algorithm.codec import Encoded, encode
from hf_diloco.algorithm.recipe import check_custom_parts
from hf_diloco.algorithm.rules.base import OuterStep
from hf_diloco.algorithm.rules.default import DefaultRule
from hf_diloco.cli.factories import import_factory
from hf_diloco.core.factories import register
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.given_settings import minimal_settings
from hf_diloco.core.settings import config_from_dict, config_from_stored, config_to_dict
from hf_diloco.errors import ConfigError, DiLoCoError
from hf_diloco.protocol.messages import Shares, Version
from hf_diloco.storage.global_model.state import GlobalState
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.syncer.service import Syncer

pytestmark = pytest.mark.fast

SMALL = FragmentLayout.build({"bias": (3,), "scale": (), "weight": (4, 3)}, 1)
LARGE = FragmentLayout.build({"weight": (1000, 1001)}, 1)


class Unusual(torch.optim.Optimizer):
    """Counts in its parameter group, keeps the gradient and the initial values, and assigns to `data`."""

    def __init__(self, parameters):
        super().__init__(parameters, {"count": 0})
        for parameter in parameters:
            self.state[parameter] = {"first": parameter.detach().clone(), "last": (0.0, 0.0)}

    def step(self):
        (group,) = self.param_groups
        group["count"] += 1
        for parameter in group["params"]:
            state = self.state[parameter]
            parameter.data = parameter.data - (parameter.grad + state["last"][0] + state["first"]) / group["count"]
            state["last"] = (parameter.grad, parameter.grad)


def median(updates, weights):
    return updates.median(dim=0).values


def random(*shape, seed=0):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def named(function):
    register("tests:function", function)
    return "tests:function"


def merge(state, updates, shares=None):
    accumulator = state.new_accumulator(0)
    for weight, update in enumerate(updates, 1):
        accumulator.add(Encoded(encode(update, "fp32"), "fp32", len(update)), weight, in_place=True)
    state.merge(0, accumulator.result(), Version(1, 1), dict.fromkeys(range(len(updates)), ""), shares)
    accumulator.buffer.zero_()  # a run reuses it


@pytest.mark.parametrize(
    ("factory", "layout"),
    [(torch.optim.Adam, LARGE), *((one, SMALL) for one in (torch.optim.NAdam, torch.optim.Adagrad, Unusual))],
)
def test_optimizer_matches_a_plain_loop_across_checkpoints(factory, layout):
    config = SyncerConfig(outer_optimizer=factory)
    plain = torch.nn.Parameter(random(layout.num_parameters, seed=9))
    optimizer = factory([plain])
    state = GlobalState(layout, config)
    state.set_initial(0, plain.detach())
    for step in range(5):
        plain.grad = random(len(plain), seed=step)
        merge(state, [plain.grad])
        optimizer.step()
        if step % 2:
            saved = replace(state.save_fragment(0), tensors=load(save(state.live_tensors(0))))
            state = GlobalState(layout, config)
            state.load_fragment(0, saved)
    torch.testing.assert_close(state.values[0], plain.detach(), rtol=1e-6, atol=1e-6)
    assert (state.arithmetic.name == "tensor") == (layout is SMALL)


def test_partial_round_shortens_an_adaptive_step():
    state = GlobalState(SMALL, SyncerConfig(outer_optimizer=torch.optim.Adam))
    merge(state, [torch.ones(16)], Shares(4, 0.25))
    assert state.values[0].tolist() == pytest.approx([-0.25e-3] * 16)


def test_resume_accepts_an_edited_rate_but_not_another_optimizer():
    def state_with(kind, **options):
        return GlobalState(SMALL, SyncerConfig(outer_optimizer=named(lambda parameters: kind(parameters, **options))))

    first, second = (state_with(torch.optim.SGD, lr=rate, momentum=0.5) for rate in (1.0, 2.0))
    merge(first, [torch.ones(16)])
    second.load_fragment(0, first.save_fragment(0))
    merge(second, [torch.ones(16)])
    assert second.values[0].tolist() == [-4.0] * 16
    with pytest.raises(ConfigError, match="now returns Adam, but the run was saved with SGD"):
        state_with(torch.optim.Adam).load_fragment(0, first.save_fragment(0))


def test_median_merges_a_large_fragment():
    state = GlobalState(LARGE, SyncerConfig(merge=median, outer_momentum=0.0))
    updates = random(3, LARGE.num_parameters)
    merge(state, updates)
    assert torch.equal(state.values[0], -updates.sort(dim=0).values[1])


def test_functions_receive_names_shapes_and_weights():
    seen = {}

    def rule(updates, weights, name):
        seen[name] = updates.shape[1:]
        assert weights.tolist() == pytest.approx([1 / 3, 2 / 3])
        return updates[0]

    def factory(parameters, names):
        seen.update(zip(names, (parameter.shape for parameter in parameters), strict=True))
        return torch.optim.SGD(parameters)

    for setting, function in (("merge", rule), ("outer_optimizer", factory)):
        seen.clear()
        merge(GlobalState(SMALL, SyncerConfig(**{setting: named(function)})), random(2, 16))
        assert seen == SMALL.shapes


@pytest.mark.parametrize(
    ("setting", "function", "message"),
    [
        ("outer_optimizer", lambda parameters: None, "returned a NoneType"),
        ("outer_optimizer", lambda: None, "takes 0 positional"),
        ("outer_optimizer", torch.optim.LBFGS, "closure"),
        ("outer_optimizer", lambda parameters: torch.optim.SGD(parameters[1:]), "does not hold bias"),
        ("outer_optimizer", lambda parameters: torch.optim.SGD(parameters, lr=float("inf")), "NaN or infinity"),
        ("outer_optimizer", lambda parameters: torch.optim.SGD([{"params": parameters, "a": [...]}]), "can be saved"),
        ("merge", lambda updates, weights: updates.median(dim=0), "returned a median"),
        ("merge", lambda updates, weights: updates.mean(), r"shape \(\) for bias"),
        ("merge", lambda updates, weights: updates[1:].mean(dim=0), "NaN or infinity"),
    ],
)
def test_wrong_function_is_refused(setting, function, message):
    with pytest.raises(ConfigError, match=f"{setting}='tests:function' failed.*{message}.*It must"):
        check_custom_parts(SMALL, SyncerConfig(**{setting: named(function)}))


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"outer_optimizer": "adam"}, "module:function"),
        ({"outer_optimizer": lambda parameters: None}, "top level of a module"),
        ({"outer_optimizer": "__main__:adam"}, "a module of its own"),
        ({"outer_lr": 1.0}, "outer_lr=1.0 is part of the built-in"),
        ({"outer_momentum": 0.9}, "outer_momentum=0.9 is part of the built-in"),
        ({"merge": "rms"}, "merge='rms' is part of the built-in"),
    ],
)
def test_unusable_settings_are_refused(given, message):
    with pytest.raises(ConfigError, match=message):
        Run(__file__, num_learners=2, config={"outer_optimizer": torch.optim.Adam, **given})


def test_wrong_optimizer_stops_the_run_before_training(tmp_path):
    world = World(tmp_path, outer_optimizer=torch.optim.LBFGS)
    learner = world.learner(0)
    with pytest.raises(DiLoCoError, match=r"LBFGS.*closure"):
        learner.join()
    learner.close()
    world.syncer_thread.join(DEADLINE_SECONDS)
    assert [type(error) for error in world.failures] == [ConfigError]
    assert config_from_dict(world.directory.settings_of_run({})) == SyncerConfig()


@pytest.mark.parametrize("preset", [None, "paper"])
def test_custom_settings_survive_copies(preset):
    config = SyncerConfig(preset=preset, outer_optimizer=torch.optim.Adam)
    assert config == replace(SyncerConfig(preset=preset), outer_optimizer=torch.optim.Adam)
    assert config == config_from_dict(minimal_settings(config)) == config_from_stored(config_to_dict(config))


@pytest.mark.parametrize("setting", ["merge", "outer_optimizer"])
def test_only_a_local_option_imports_code(setting, tmp_path, monkeypatch):
    module = f"stored_{setting}"
    (tmp_path / f"{module}.py").write_text("number = 1\ndef build(): pass\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    config = config_from_stored(config_to_dict(SyncerConfig(**{setting: f"{module}:build"})))
    with pytest.raises(ConfigError, match=f"pass --{setting.replace('_', '-')} {module}:build"):
        Syncer(config, None, RunDirectory(tmp_path / "run"))
    assert module not in sys.modules
    for name, message in (
        (":missing", "cannot be imported"),
        (".py:build", "without `.py`"),
        (":number", "a function"),
    ):
        with pytest.raises(ConfigError, match=message):
            import_factory(setting, module + name)


@pytest.mark.parametrize("settings", [{}, {"preset": "paper"}, {"preset": "low-bandwidth"}, {"merge": median}])
def test_kernels_agree_with_the_unedited_algorithm(settings):
    state = GlobalState(LARGE, SyncerConfig(**settings))
    state.compile_kernels()
    assert state.arithmetic.name != "tensor"


def test_isoloco_example_gives_the_mean_update_equal_singular_values():
    isotropic = runpy.run_path(Path(__file__).parents[2] / "examples" / "isoloco.py")["isotropic"]
    layout = FragmentLayout.build({"weight": (6, 9), "bias": (6,)}, 1)
    config = SyncerConfig(merge=named(isotropic), outer_lr=1.0)
    check_custom_parts(SMALL, config)
    state, updates = GlobalState(layout, config), random(2, 60)
    merge(state, updates.clone())
    mean = (updates[0] + 2 * updates[1]) / 3
    weight, bias = sorted(layout.fragments[0].slices, key=lambda part: -part.num_parameters)
    found, expected = (one.narrow(0, weight.offset, 54).view(6, 9) for one in (-state.values[0], mean))
    torch.testing.assert_close(torch.linalg.svdvals(found), torch.linalg.svdvals(expected).mean().expand(6))
    torch.testing.assert_close(-state.values[0].narrow(0, bias.offset, 6), mean.narrow(0, bias.offset, 6))


def test_kernels_run_an_edited_rule(monkeypatch):
    monkeypatch.setattr(DefaultRule, "step", lambda *_: OuterStep(lr=0.0))
    state = GlobalState(LARGE, SyncerConfig())
    state.compile_kernels()
    merge(state, random(2, LARGE.num_parameters))
    assert not state.values[0].any()
    assert state.arithmetic.name != "tensor"


def test_kernels_do_not_bypass_an_edited_stage(monkeypatch, caplog):
    monkeypatch.setattr(Arithmetic, "orthogonalize_", lambda _, step, *__: step.zero_())
    state = GlobalState(LARGE, SyncerConfig())
    state.compile_kernels()
    merge(state, random(2, LARGE.num_parameters))
    assert not state.values[0].any()
    assert "kernels disagree" in caplog.text
