import pytest
import torch

from hf_diloco import SyncerConfig
from hf_diloco.algorithm.codec import Encoded, encode
from hf_diloco.algorithm.kernels.compiler import Kernel
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.protocol.messages import RoundId, Update, Version
from hf_diloco.storage.global_model.state import GlobalState
from hf_diloco.syncer.shards.owner import FragmentOwner

pytestmark = pytest.mark.fast


def inspect(*, scale=1.0, steps=1, fragment_index=0, size=8, payload=True):
    update = Update(
        round=RoundId(1, 1), fragment_index=fragment_index, update_id="a/1.1", steps=steps, tokens=steps,
        anchor=Version(1, 0), wire_format="fp32", held_seconds=0.0,
    )  # fmt: skip
    owner = FragmentOwner(GlobalState(FragmentLayout.build({"a": (8,), "b": (8,)}, 2), SyncerConfig()), journal=None)
    arrived = owner.receive(0, update, encode(torch.full((size,), scale), "fp32") if payload else None)
    return arrived.problem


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
def test_malformed_updates_are_rejected(change, says):
    assert inspect() is None
    assert says in inspect(**change)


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
        accumulator.add(Encoded(encode(torch.randn(size), "int4-even"), "int4-even", size), 1.0)
    state.merge(0, accumulator.result(), Version(1, 1), dict.fromkeys(range(4), ""))
