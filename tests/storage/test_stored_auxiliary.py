import pytest
import torch

from hf_diloco.core.auxiliary import OPTIMIZER_SUMMARY
from hf_diloco.core.packing import pack_tensors
from hf_diloco.errors import MessageError
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.syncer.auxiliary.acceptance import Upload
from hf_diloco.storage.global_model.auxiliary import AuxiliaryState

pytestmark = pytest.mark.fast


def initial_model():
    found = AuxiliaryState()
    found.tensors = {"norm.running_mean": torch.zeros(2), "norm.count": torch.tensor(0), "frozen": torch.ones(3)}
    found.running = {"norm.running_mean", "norm.count"}
    return found


def take(to, learner_id, name, value, occasion="finished", is_oversized=False, tokens=(), step=1):
    message = ms.AuxiliaryUpdate(occasion=occasion, is_oversized=is_oversized)
    upload = Upload(learner_id, message, to.unpack(pack_tensors({name: value})), dict(tokens).get(learner_id, 0))
    return to.add(upload, dict(tokens), step, sync_every=4)


def outdated_at_end(state, tokens):
    state.finish(tokens)
    return list(state.outdated_steps())


def test_newest_summary_is_kept_outside_the_model():
    ours = initial_model()
    for learner_id, step in enumerate((3, 9, 8)):
        take(ours, learner_id, OPTIMIZER_SUMMARY, torch.tensor([step], dtype=torch.uint8), "training", step=step)
    ours.finish({})
    assert ours.changed[OPTIMIZER_SUMMARY] == 9
    assert OPTIMIZER_SUMMARY not in ours.tensors
    assert ours.final_buffers is None


def test_reader_gets_the_summary_of_its_dataset_or_else_the_newest():
    ours, replayed = initial_model(), initial_model()
    assert not ours.changed_for("a")
    for step in range(40):
        values = {OPTIMIZER_SUMMARY: torch.tensor([step], dtype=torch.uint8)}
        upload = Upload(step, ms.AuxiliaryUpdate(occasion="training"), values, dataset=f"site {step}")
        replayed.update(ours.add(upload, {}, step, sync_every=4), step)
    for state in (ours, replayed):
        for dataset, step in {"site 8": 8, "site 7": 39, "new": 39, "": 39}.items():
            assert state.changed_for(dataset) == {OPTIMIZER_SUMMARY: step}
        assert state.tensors.keys() == initial_model().tensors.keys()


def test_average_is_renewed_once_per_round_and_forgets_a_silent_learner():
    ours = initial_model()

    def report(learner_id, value):
        averages = take(ours, learner_id, "frozen", torch.full((3,), value), "training", tokens={0: 1, 1: 3})
        return averages["frozen"].unique().item() if averages else None

    assert report(0, 4.0) == 4
    assert [report(1, 8.0), report(0, 0.0)] == [None, 6]
    assert [report(1, 4.0), report(0, 8.0)] == [None, 5]
    assert [report(1, 0.0) for _ in range(4)] == [None, 2, 0, 0]


def test_oversized_tensor_comes_from_the_learner_with_the_most_tokens():
    ours = initial_model()
    for learner_id, occasion in enumerate(("finished", "finished", "finished", "leaving")):
        value = torch.full((3,), 10.0 + learner_id)
        assert not take(ours, learner_id, "frozen", value, occasion, True, {0: 5, 1: 9, 2: 1, 3: 99})
    ours.finish({})
    assert ours.tensors["frozen"].unique() == 11

    # A value that is more than one interval newer wins in any case.
    for step, expected in ((5, 11), (6, 20)):
        take(ours, 4, "frozen", torch.full((3,), 20.0), "leaving", True, step=step)
        assert ours.tensors["frozen"].unique() == expected


def test_malformed_payload_is_rejected():
    with pytest.raises(MessageError, match="not in safetensors format"):
        initial_model().unpack(torch.ones(20, dtype=torch.uint8))


def test_running_stats_are_averaged_and_counters_are_copied():
    ours = initial_model()
    for learner_id, mean, count in ((3, 1.0, 30), (1, 5.0, 10)):
        take(
            ours, learner_id, "norm.running_mean", torch.tensor([9.0, 9.0])
        )  # resent after reconnecting; the last one counts
        take(ours, learner_id, "norm.running_mean", torch.tensor([mean, -mean]))
        take(ours, learner_id, "norm.count", torch.tensor(count))
    assert outdated_at_end(ours, {3: 300, 1: 100, 7: 5000}) == []
    assert torch.equal(ours.tensors["norm.running_mean"], torch.tensor([2.0, -2.0]))
    assert ours.tensors["norm.count"] == 10
    assert torch.equal(ours.tensors["frozen"], torch.ones(3))
    assert ours.changed


def test_warns_if_running_stats_are_missing():
    ours = initial_model()
    assert outdated_at_end(ours, {0: 0}) == [], "no learner has trained"
    take(ours, 0, "frozen", torch.full((3,), 2.0))
    assert outdated_at_end(ours, {0: 10}) == ["norm.count", "norm.running_mean"]
    assert torch.equal(ours.tensors["norm.running_mean"], torch.zeros(2))


def test_running_stats_from_finished_learners_take_precedence():
    ours = initial_model()
    for learner_id, mean in ((0, 1.0), (1, 3.0), (2, 7.0)):
        take(ours, learner_id, "norm.running_mean", torch.full((2,), mean))
    take(ours, 1, "norm.count", torch.tensor(5))
    ours.on_leave(0)
    ours.on_leave(1)
    ours.on_leave(3)
    assert outdated_at_end(ours, {0: 10, 1: 10, 2: 10}) == []
    assert torch.equal(ours.tensors["norm.running_mean"], torch.full((2,), 7.0))
    assert ours.tensors["norm.count"] == 5
    alone = initial_model()
    for learner_id, mean in ((0, 1.0), (1, 3.0)):
        take(alone, learner_id, "norm.running_mean", torch.full((2,), mean))
        alone.on_leave(learner_id)
    assert outdated_at_end(alone, {0: 10, 1: 10}) == ["norm.count"]
    assert torch.equal(alone.tensors["norm.running_mean"], torch.full((2,), 2.0))


def test_statistics_that_a_stored_run_has_no_place_for_are_left_out():
    values = {"base.running_mean": torch.ones(2), "norm.running_mean": torch.ones(2)}
    assert initial_model().unpack(pack_tensors(values)).keys() == {"norm.running_mean"}


def test_buffer_with_different_dtype_is_accepted():
    ours = initial_model()
    take(ours, 0, "norm.running_mean", torch.ones(2, dtype=torch.bfloat16))
    ours.finish({0: 1})
    assert torch.equal(ours.tensors["norm.running_mean"], torch.ones(2))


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
