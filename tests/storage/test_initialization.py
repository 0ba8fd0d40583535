import pytest
import torch

from hf_diloco.errors import MessageError
from hf_diloco.protocol import messages as ms
from hf_diloco.storage.global_model.initialization import InitialModel

pytestmark = pytest.mark.fast


def initial_model():
    found = InitialModel()
    constants = {"norm.running_mean": torch.zeros(2), "norm.count": torch.tensor(0), "frozen": torch.ones(3)}
    found.restore(constants, {}, ["norm.running_mean", "norm.count"])
    return found


def take(to, learner_id, name, value):
    message = ms.Statistic(name=name, dtype=str(value.dtype).removeprefix("torch."), shape=tuple(value.shape))
    to.take_statistic(learner_id, message, value.reshape(-1).view(torch.uint8))


def test_running_stats_are_averaged_and_counters_are_copied():
    ours = initial_model()
    for learner_id, mean, count in ((3, 1.0, 30), (1, 5.0, 10)):
        take(
            ours, learner_id, "norm.running_mean", torch.tensor([9.0, 9.0])
        )  # resent after reconnecting; the last one counts
        take(ours, learner_id, "norm.running_mean", torch.tensor([mean, -mean]))
        take(ours, learner_id, "norm.count", torch.tensor(count))
    assert ours.average_buffers({3: 300, 1: 100, 7: 5000}) is None
    assert torch.equal(ours.constants["norm.running_mean"], torch.tensor([2.0, -2.0]))
    assert ours.constants["norm.count"] == 10
    assert torch.equal(ours.constants["frozen"], torch.ones(3))
    assert ours.has_new_buffers


def test_warns_if_running_stats_are_missing():
    ours = initial_model()
    assert ours.average_buffers({0: 0}) is None, "no learner has trained"
    take(ours, 0, "frozen", torch.full((3,), 2.0))
    assert "(norm.count, norm.running_mean)" in ours.average_buffers({0: 10})
    assert torch.equal(ours.constants["norm.running_mean"], torch.zeros(2))


def test_running_stats_from_finished_learners_take_precedence():
    ours = initial_model()
    for learner_id, mean in ((0, 1.0), (1, 3.0), (2, 7.0)):
        take(ours, learner_id, "norm.running_mean", torch.full((2,), mean))
    take(ours, 1, "norm.count", torch.tensor(5))
    ours.on_leave(0)
    ours.on_leave(1)
    ours.on_leave(3)
    assert ours.average_buffers({0: 10, 1: 10, 2: 10}) is None
    assert torch.equal(ours.constants["norm.running_mean"], torch.full((2,), 7.0))
    assert ours.constants["norm.count"] == 5
    alone = initial_model()
    for learner_id, mean in ((0, 1.0), (1, 3.0)):
        take(alone, learner_id, "norm.running_mean", torch.full((2,), mean))
        alone.on_leave(learner_id)
    assert "(norm.count)" in alone.average_buffers({0: 10, 1: 10})
    assert torch.equal(alone.constants["norm.running_mean"], torch.full((2,), 2.0))


def test_buffer_with_different_dtype_is_accepted():
    ours = initial_model()
    take(ours, 0, "norm.running_mean", torch.ones(2, dtype=torch.bfloat16))
    ours.average_buffers({0: 1})
    assert torch.equal(ours.constants["norm.running_mean"], torch.ones(2))


@pytest.mark.parametrize(
    ("name", "value", "why"),
    [
        ("other", torch.zeros(2), "not a buffer of this model"),
        ("norm.running_mean", torch.zeros(3), "another dtype or shape"),
        ("norm.running_mean", torch.zeros(2).int(), "another dtype or shape"),
        ("norm.running_mean", torch.tensor([0.0, torch.nan]), "NaN"),
    ],
)
def test_invalid_buffer_is_rejected(name, value, why):
    with pytest.raises(MessageError, match=why):
        take(initial_model(), 0, name, value)
