import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from hf_diloco.legacy.merge import pseudogradient, radial_directional_average
from hf_diloco.legacy.outer import OuterOptimizer

pytestmark = pytest.mark.fast


def tensors(seed):
    generator = torch.Generator().manual_seed(seed)
    return {"a": torch.randn(3, 4, generator=generator), "b": torch.randn((), generator=generator)}


def reference_step(values, momentum_buffers, gradients, lr, momentum, nesterov):
    for name, gradient in gradients.items():
        buffer = momentum * momentum_buffers.get(name, torch.zeros_like(gradient)) + gradient
        momentum_buffers[name] = buffer
        values[name] = values[name] - lr * (gradient + momentum * buffer if nesterov else buffer)


@settings(max_examples=30)
@given(st.integers(0, 2**31), st.floats(0.01, 2), st.floats(0, 0.99), st.booleans())
def test_matches_reference_sgd(seed, lr, momentum, nesterov):
    values = tensors(seed)
    expected, buffers = {name: value.clone() for name, value in values.items()}, {}
    outer = OuterOptimizer(values, lr, momentum, nesterov)
    for step in range(4):
        gradients = tensors(seed + step + 1)
        outer.step(gradients)
        reference_step(expected, buffers, gradients, lr, momentum, nesterov)
    for name in values:
        assert torch.allclose(values[name], expected[name], rtol=1e-5, atol=1e-5)


def test_nesterov_is_the_default():
    values = {"a": torch.tensor([1.0])}
    OuterOptimizer(values, lr=0.5, momentum=0.5).step({"a": torch.tensor([1.0])})
    assert values["a"].item() == 1.0 - 0.5 * 1.5


def test_outer_step_with_unit_lr_recovers_local_parameters():
    anchor = {"a": torch.tensor([1.0, 2.0, -4.0])}
    local = torch.tensor([1.25, 1.0, -3.0])
    merged = radial_directional_average([pseudogradient(anchor["a"], local)], [123.0])
    OuterOptimizer(anchor, lr=1.0, momentum=0.0).step({"a": merged})
    assert torch.equal(anchor["a"], local)


def test_default_momentum_preserves_the_step_size():
    """Check the step size with four learners, for which the default momentum is 0.5."""
    value = torch.zeros(2)
    north = torch.tensor([1.0, 0.0])
    east = torch.tensor([0.0, 3.0])
    outer = OuterOptimizer({"a": value}, lr=1.0)
    outer.step({"a": north}, 4)
    assert torch.equal(value, -north)
    outer.step({"a": east}, 4)
    turned = east + 0.5 * (0.5 * north + east)
    torch.testing.assert_close(value, -north - 3.0 * turned / turned.norm())


def test_single_learner_step_uses_no_momentum_by_default():
    values = tensors(0)
    outer = OuterOptimizer(values, lr=1.0)
    outer.step(tensors(1), 4)
    outer.step({name: torch.zeros_like(value) for name, value in values.items()}, 4)
    before = {name: value.clone() for name, value in values.items()}
    outer.step(tensors(2), 1)
    assert all(torch.equal(values[name], before[name] - tensors(2)[name]) for name in values)


def test_step_updates_values_in_place_without_modifying_inputs():
    values, gradients = tensors(0), tensors(1)
    addresses, before = [v.data_ptr() for v in values.values()], {k: g.clone() for k, g in gradients.items()}
    outer = OuterOptimizer(values, 0.7, 0.7)
    outer.step(gradients)
    outer.step(gradients)
    assert [v.data_ptr() for v in values.values()] == addresses
    assert all(torch.equal(gradients[name], before[name]) for name in before)
    assert all(value.grad is None for value in values.values())
    assert not torch.equal(values["a"], tensors(0)["a"])


@pytest.mark.parametrize("momentum", [0.0, 0.7, None])
@pytest.mark.parametrize("steps_before", [0, 1, 3])
def test_restored_optimizer_is_bitwise_identical(momentum, steps_before):
    values = tensors(0)
    outer = OuterOptimizer(values, 0.7, momentum)
    for step in range(steps_before):
        outer.step(tensors(step), 4)
    copies = {name: value.clone() for name, value in values.items()}
    restored = OuterOptimizer(copies, 0.7, momentum)
    restored.load_state_dict(outer.state_dict())
    assert set(restored.state_dict()) == ({"a", "b"} if momentum != 0.0 and steps_before else set())
    for step in range(2):
        outer.step(tensors(10 + step), 4)
        restored.step(tensors(10 + step), 4)
        assert all(torch.equal(values[name], copies[name]) for name in values)


def test_empty_state_resets_momentum():
    values = {"a": torch.zeros(1)}
    outer = OuterOptimizer(values, 1.0, 0.5)
    outer.step({"a": torch.ones(1)})
    outer.load_state_dict({})
    assert outer.state_dict() == {}
    values["a"].zero_()
    outer.step({"a": torch.ones(1)})
    assert values["a"].item() == -1.5


def test_loading_state_copies_the_tensors():
    outer = OuterOptimizer({"a": torch.zeros(1)}, 1.0, 0.5)
    state = {"a": torch.ones(1)}
    outer.load_state_dict(state)
    outer.step({"a": torch.ones(1)})
    assert state["a"].item() == 1.0


@pytest.mark.parametrize(
    ("gradients", "message"),
    [
        ({"a": torch.ones(2)}, "no pseudogradient for 'b'"),
        ({"a": torch.ones(2), "b": torch.ones(()), "c": torch.ones(1)}, "unknown pseudogradient 'c'"),
        (
            {"a": torch.ones(3), "b": torch.ones(())},
            r"pseudogradient of 'a' must be \(2,\) of torch.float32, got \(3,\)",
        ),
        (
            {"a": torch.ones(2), "b": torch.ones((), dtype=torch.float64)},
            r"of 'b' must be .* got \(\) of torch.float64",
        ),
    ],
)
def test_invalid_pseudogradients_leave_state_unchanged(gradients, message):
    values = {"a": torch.zeros(2), "b": torch.zeros(())}
    with pytest.raises(ValueError, match=message):
        OuterOptimizer(values, 0.7, 0.7).step(gradients)
    assert all(torch.equal(value, torch.zeros_like(value)) for value in values.values())


def test_invalid_state_and_values_are_rejected():
    with pytest.raises(ValueError, match="no momentum for 'a'"):
        OuterOptimizer({"a": torch.zeros(2), "b": torch.zeros(2)}, 0.7, 0.7).load_state_dict({"b": torch.zeros(2)})
    with pytest.raises(ValueError, match=r"the global value of 'a' must be torch.float32, got torch.bfloat16"):
        OuterOptimizer({"a": torch.zeros(2, dtype=torch.bfloat16)}, 0.7, 0.7)
    with pytest.raises(ValueError, match="Invalid learning rate: -1"):
        OuterOptimizer({"a": torch.zeros(2)}, -1.0, 0.7)
