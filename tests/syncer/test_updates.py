import pytest
import torch

from hf_diloco import SyncerConfig
from hf_diloco.core.codec import Encoded, encode
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.messages import RoundId, Update, Version
from hf_diloco.kernels.compiler import Kernel
from hf_diloco.syncer.shards.owner import FragmentOwner
from hf_diloco.syncer.state import GlobalState
from hf_diloco.syncer.updates import Inspector

pytestmark = pytest.mark.fast


def inspect(inspector, *, scale=1.0, steps=1, fragment_index=0, size=8, payload=True):
    update = Update(
        round=RoundId(1, 1), fragment_index=fragment_index, update_id="a/1.1", steps=steps, tokens=steps,
        anchor=Version(1, 0), wire_format="fp32", held_seconds=0.0,
    )  # fmt: skip
    owner = FragmentOwner(GlobalState(FragmentLayout.build({"a": (8,), "b": (8,)}, 2), SyncerConfig()), journal=None)
    arrived = owner.receive(0, update, encode(torch.full((size,), scale), "fp32") if payload else None)
    return arrived.problem or inspector.judge(fragment_index, arrived.norm / steps)


@pytest.fixture
def inspector():
    return Inspector(FragmentLayout.build({"a": (8,), "b": (8,)}, 2))


@pytest.mark.parametrize(
    ("change", "says"),
    [
        ({"fragment_index": 2}, "no fragment 2"),
        ({"fragment_index": -1}, "no fragment -1"),
        ({"payload": False}, "no payload"),
        ({"size": 9}, "36"),
        ({"scale": float("inf")}, "infinite"),
        ({"scale": float("nan")}, "NaN"),
        ({"scale": 3e38}, "norm of 8.49e+38"),
        ({"scale": 1e18}, "norm of 2.83e+18"),
    ],
)
def test_malformed_updates_are_rejected(inspector, change, says):
    assert inspect(inspector) is None
    assert says in inspect(inspector, **change)


def test_outlier_norm_is_rejected_after_calibration(inspector):
    assert inspect(inspector, scale=1e9, fragment_index=1) is None  # this fragment has no history yet
    for _ in range(8):
        assert inspect(inspector) is None
    assert "times the usual" in inspect(inspector, scale=101.0)
    assert inspect(inspector, scale=99.0) is None
    assert inspect(inspector, scale=99.0, steps=10) is None  # ten steps go further than one
    assert inspect(inspector, scale=500.0, steps=10) is None
    assert inspect(inspector, scale=1e9, fragment_index=1) is None


def test_norm_bound_adapts_during_a_run(inspector):
    """Updates that grow linearly from zero, or by 20% each time, are not rejected as outliers."""
    for number in range(300):
        assert inspect(inspector, scale=1e-6 * (2 * number + 1)) is None
        assert inspect(inspector, scale=1e-30 * 1.2**number, fragment_index=1) is None
    for _ in range(7):
        assert inspect(inspector, scale=1e6) is not None
    assert inspect(inspector, scale=6e-4) is None  # while one learner's updates are normal, the outliers stay rejected
    refused = [inspect(inspector, scale=1e6) is not None for _ in range(9)]
    assert refused == [True] * 8 + [False]  # if all updates are large, the bound adapts


def test_norm_bounds_can_be_restored(inspector):
    for number in range(40):
        assert inspect(inspector, scale=number + 1.0) is None
    heir = Inspector(FragmentLayout.build({"a": (8,), "b": (8,)}, 2))
    heir.restore(inspector.norms[:1], [[], [1.0] * 8])
    assert heir.norms == [inspector.norms[0], [1.0] * 8]
    assert len(heir.norms[0]) == 32
    assert "times the usual" in inspect(heir, scale=1e6)
    assert "times the usual" in inspect(heir, scale=1e6, fragment_index=1)


def test_kernels_are_compiled_before_the_first_update(monkeypatch):
    monkeypatch.setenv("HF_DILOCO_KERNELS", "always")
    num_threads = torch.get_num_threads()
    config = SyncerConfig(wire_format="int4", expected_learners=4)
    state = GlobalState(FragmentLayout.build({"a": (96, 320), "b": (640, 64), "c": (77,)}, 1), config)
    owner = FragmentOwner(state, journal=None)
    owner._compiled.result()
    assert torch.get_num_threads() == num_threads
    assert not state.values[0].any()

    monkeypatch.setattr(Kernel, "_compile", lambda *_: pytest.fail("a kernel was not compiled in advance"))
    size = state.num_owned_parameters
    accumulator = state.new_accumulator(0)
    for _ in range(4):
        accumulator.add(Encoded(encode(torch.randn(size), "int4"), "int4", size), 1.0)
    state.merge(0, accumulator.result(), Version(1, 1), dict.fromkeys(range(4), ""))
