"""Virtual-time tests of data distribution, verified against the batches that the learners received."""

from dataclasses import replace
from itertools import pairwise, product

import pytest
from data_world import SYNC_EVERY, World, hello
from hypothesis import given
from hypothesis import strategies as st

from hf_diloco.core.spans import SpanSet
from hf_diloco.data.leases import positions
from hf_diloco.data.overlap.sample import Part
from hf_diloco.data.readers.orders import permute
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.ancestry import Ancestry, Fork
from hf_diloco.protocol.data_records import CONCLUSIVE, Check, DataSpec
from hf_diloco.protocol.wait_reason import Wait, WaitReason
from hf_diloco.syncer.learners.data_differences import dataset_differences

pytestmark = pytest.mark.fast

BATCH, SPEEDS = 4, (0.25, 0.5, 1.0)
ORDERS = pytest.mark.parametrize("order", ["random", "stream"])


def make_world(order="random", size=403, num_epochs=2, speeds=SPEEDS, **settings):
    world = World(
        DataSpec("data", order, size, BATCH, num_epochs=num_epochs), expected_learners=len(speeds), **settings
    )
    for learner_id, step_seconds in enumerate(speeds):
        world.start(learner_id, step_seconds)
    return world


def finish(world):
    """Run to completion, check that all data was merged, and return the actual and reported number of duplicates."""
    world.run()
    expected = set(product(range(world.spec.num_epochs), range(world.spec.epoch_size)))
    (coverage,) = world.data.coverage()
    assert set(world.in_global_model()) == expected
    assert (coverage.num_trained, coverage.num_unread, world.warnings) == (len(expected), 0, [])
    return world.reads().total() - len(expected), coverage.num_repeated


@ORDERS
@pytest.mark.parametrize("min_quorum", [1, 3])
def test_faster_learners_get_more_data_without_waiting(order, min_quorum):
    world = make_world(order, min_quorum=min_quorum)
    assert finish(world) == (0, 0)
    fast, middle, slow = learners = world.learners.values()
    assert len(fast.batches) / len(slow.batches) == pytest.approx(4, rel=0.15)
    assert len(middle.batches) / len(slow.batches) == pytest.approx(2, rel=0.15)
    for learner in learners:
        assert max(b - a for a, b in pairwise(learner.stepped_at)) == pytest.approx(learner.step_seconds)
        assert learner.schedule[0] == 0
        assert 190 <= learner.schedule[-1] < 202, "the schedule of 2 x 101 steps ends with the data"


@ORDERS
def test_syncer_outage_does_not_duplicate_examples(order):
    world = make_world(order, size=1200, num_epochs=1, speeds=(0.25, 0.25))
    world.after(5, world.crash, 12)
    repeated, reported = finish(world)
    assert repeated == reported <= (0 if order == "random" else 8 * BATCH)
    assert [sum(5 <= at < 17 for at in learner.stepped_at) for learner in world.learners.values()] == [48, 48]


def test_rollback_can_skip_the_examples_that_it_undid():
    world = make_world(num_epochs=1, speeds=(0.25,))
    world.after(5, world.checkpoint)
    world.run(until=15)
    later, undone = world.data.snapshot(), set(world.in_global_model())
    world.kill(0)
    world.crash(0, rolls_back=True)
    world.run(until=world.now + 0.01)
    undone -= set(world.in_global_model())
    world.data._ledger.skip_until(later)
    world.start(0, 0.25)
    world.run()
    (coverage,) = world.data.coverage()
    assert set(world.in_global_model()) == set(product([0], range(403))) - undone
    assert (coverage.num_skipped, coverage.num_trained, coverage.num_unread) == (len(undone), 403 - len(undone), 0)
    assert len(undone) > 100


def test_older_state_under_running_learners_loses_and_blames_no_data():
    world = make_world()
    world.after(5, world.checkpoint)
    world.after(15, world.crash, 1, False, True)
    finish(world)


def test_steps_of_a_merge_that_was_lost_before_its_publication_count_when_they_are_merged_again():
    world = make_world(num_epochs=1, speeds=(0.25,))
    learner = world.learners[0]
    world.run(until=1)
    world.checkpoint()
    learner.receive = lambda message: isinstance(message, ms.Publication) or type(learner).receive(learner, message)
    while not (learner.cursor.lease and learner.cursor.lease.num_resolved):
        world.run(until=world.now + 0.1)
    del learner.receive
    del world.tape[world.saved[1] :]  # as in a restore from the mirror
    world.crash(0)
    assert finish(world) == (0, 0)


def test_late_learner_keeps_the_position_of_its_static_shard():
    world = World(DataSpec("shard-0", "random", 100, BATCH, num_epochs=1, start=40))
    for learner_id in range(2):
        own = hello("new", world.spec._replace(dataset=f"shard-{learner_id}", start=40 + learner_id))
        world.data.join(learner_id, replace(own, num_shards=2), has_started=bool(learner_id))
    assert [one.num_trained for one in world.data.coverage()] == [40, 41]


@pytest.mark.parametrize(("run_key", "num_trained"), [("", 40), ("other/0/1", 40), ("own/0/1", 0), ("parent/0/1", 0)])
def test_position_of_a_checkpoint_counts_only_if_it_is_from_outside_the_run(run_key, num_trained):
    is_own = Ancestry("own", (Fork("branch", "parent", 0, 2), Fork("restore", "own", 0, 3))).knows(run_key)
    world = World(DataSpec("data", "random", 100, BATCH, num_epochs=1))
    world.data.join(0, hello("new", world.spec._replace(start=40)), has_started=False, is_own=is_own)
    assert [one.num_trained for one in world.data.coverage()] == [num_trained]


def test_coverage_is_unknown_once_learners_disagree_on_the_data():
    world = make_world(speeds=(0.25, 0.25))
    world.run(until=2)
    for learner_id, digest, is_known in [(0, 7, True), (1, 7, True), (1, 8, False), (0, 9, False)]:
        world.learners[learner_id].cursor.read((), is_step=False, checks=(Check(1, digest),))
        world.run(until=world.now + 1)
        assert world.data.coverage()[0].is_known == is_known
    assert "coverage unknown" in str(world.data.coverage()[0])
    assert (len(world.warnings), world.refusals) == (1, [])


@pytest.mark.parametrize(
    ("digests", "peers"),
    [([7, 7, 7], [[], [], []]), ([8, 7, 7], [[1, 2], [], []]), ([8, 9, 7], [[2], [0, 2], []])],
)
def test_learner_with_other_content_must_not_repeat_those_that_continue(digests, peers):
    world = make_world()
    world.run(until=2)
    for learner_id in (2, 1, 0):
        world.learners[learner_id].cursor.read((), is_step=False, checks=(Check(1, digests[learner_id]),))
        world.run(until=world.now + 1)
    assert [world.data.unchecked_peers(who, world.rounds.members) for who in range(3)] == peers
    world.kill(2)
    world.run(until=world.now + 1)
    assert not any(2 in world.data.unchecked_peers(who, world.rounds.members) for who in range(2))


@pytest.mark.parametrize(("declares_same_data", "part"), [(False, Part(None, 1)), (True, None)])
def test_reader_of_an_unchecked_partition_has_that_partition_as_its_part(declares_same_data, part):
    world = World(DataSpec("data", "stream", None, BATCH))
    joining = replace(hello("new", world.spec), num_shards=2, declares_same_data=declares_same_data)
    world.data.join(3, joining, has_started=False)
    assert world.data.part_of(3) == part


@pytest.mark.parametrize(
    ("digests", "weight", "is_stopped"),
    [
        ([1, 1, 1], 1, True),
        ([1, 1, 0, 1, 1], 1, False),
        ([0, 1], CONCLUSIVE, True),
        ([1, 1, 1, 1], 0, False),
    ],
)
def test_learner_that_reads_other_examples_is_stopped_and_the_other_trains_its_data(digests, weight, is_stopped):
    def report(learner_id, digests):
        checks = tuple(Check(key, digest, weight) for key, digest in enumerate(digests))
        world.learners[learner_id].cursor.read((), is_step=False, checks=checks)
        world.run(until=world.now + 1)

    world = make_world("stream", speeds=(0.25, 0.25))
    world.run(until=2)
    report(0, [0] * len(digests))
    report(1, digests + [1] * 3 * is_stopped)  # It is the first to reach the last three.
    report(0, [0] * (len(digests) + 3))
    world.run()
    assert (list(world.learners), len(world.refusals)) == (([0], 1) if is_stopped else ([0, 1], 0))
    assert set(world.in_global_model()) == set(product(range(2), range(403)))


@ORDERS
def test_data_lost_by_a_shard_is_retrained(order):
    world = make_world(order)
    world.after(15, world.crash, 1)
    world.after(15.2, world.lose_journal, 1, 3)
    for learner_id in range(3):
        world.after(15.5, world.start, learner_id, 0.5)
    repeated, _ = finish(world)
    assert repeated == pytest.approx(12 * 7 * BATCH, abs=3 * SYNC_EVERY * BATCH)


def test_examples_beyond_rewind_limit_are_read_at_epoch_end(monkeypatch):
    monkeypatch.setattr(positions, "_MAX_REWIND", 10)
    world = make_world("stream", speeds=(0.25, 0.25))
    world.after(3, world.kill, 1)
    finish(world)
    read = [example for batch in world.learners[0].batches for example in batch]
    assert [before[0] for before, after in pairwise(read) if after < before] == [1]


@pytest.mark.parametrize("size", [1, 2, 9])
def test_tiny_dataset_is_read_without_duplicates(size):
    assert finish(make_world(size=size)) == (0, 0)


def test_overwrite_mode_does_not_duplicate_examples():
    world = make_world(on_arrival="overwrite")
    world.run()
    assert world.reads().total() == len(world.reads()) == world.data.coverage()[0].num_trained == 806


def test_discarded_steps_are_retrained():
    world = make_world(speeds=(0.25,))
    refusal = ms.UpdateRefused(round=ms.RoundId(0, 0), fragment_index=0, reason="NaN", start_over=True)
    world.after(5, world.send, [0], refusal)
    repeated, reported = finish(world)
    assert 0 < repeated == reported <= 2 * SYNC_EVERY * BATCH


@ORDERS
def test_step_based_run_covers_each_epoch_before_repeating(order):
    world = make_world(order, total_steps=100)
    world.after(3, world.kill, 1)
    world.run()
    (coverage,) = world.data.coverage()
    assert {example for epoch, example in world.in_global_model() if epoch == 0} == set(range(403))
    assert (coverage.num_trained, coverage.num_unread) == (len(world.in_global_model()), 0)


@pytest.mark.parametrize("returns", [True, False])
def test_per_learner_dataset_is_resumed_or_reported_as_unread(returns):
    world = make_world(size=100, num_epochs=1, speeds=(0.25,), finish_wait_seconds=60)
    world.start(1, 0.5, dataset="other")
    world.after(6, world.kill, 1)
    if returns:
        world.after(20, lambda: world.start(1, 0.5, dataset="other"))
    world.run()
    first, other = world.data.coverage()
    assert (first.num_trained, other.learner_ids) == (100, (1,))
    if returns:
        assert (other.num_trained, world.warnings) == (100, [])
        assert other.num_repeated <= SYNC_EVERY * BATCH
    else:
        assert 0 < other.num_trained == 100 - other.num_unread < 50
        assert f"{other.num_unread} examples of learners [1] were left unread" in world.warnings[0]


@pytest.mark.parametrize("on_arrival", ["carry", "overwrite"])
@pytest.mark.parametrize("num_steps", [22, 23, 24])
def test_run_does_not_wait_for_an_only_reader_whose_loop_has_ended(on_arrival, num_steps):
    world = make_world(size=100, num_epochs=1, speeds=(0.25,), on_arrival=on_arrival)
    world.start(1, 0.5, dataset="other")
    site = world.learners[1]

    def has_ended():
        if len(site.batches) < num_steps:
            return False
        for message in [ms.Alive(), *site.progress.final_messages()]:
            site.send(message)
        return True

    site.has_ended = has_ended
    world.run(until=30)
    assert world.rounds.phase == "finished"
    if on_arrival == "carry":
        assert [dataset.num_trained for dataset in world.data.coverage()] == [100, num_steps * BATCH]


def test_only_reader_gets_an_hour_from_the_resume_of_the_run():
    world = make_world(size=100, num_epochs=1, speeds=(0.25,))
    world.start(1, 0.5, dataset="other")
    world.run(until=4)
    world.checkpoint()
    world.kill(0)
    world.kill(1)
    world.crash(6)
    world.after(10, world.start, 0, 0.25)
    world.run(until=100)
    (wait,) = world.data.read(world.rounds, world.now).waits
    assert wait == Wait(1, WaitReason.ONLY_READER, pytest.approx(10 + 3600, abs=1))
    world.start(1, 0.5, dataset="other")
    world.run()
    assert [dataset.num_trained for dataset in world.data.coverage()] == [100, 100]


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"dataset": "new", "epoch_size": 7}, "changed from (9 examples, fingerprint data) to (7 examples"),
        ({"order": "by_length"}, "same sampler"),
    ],
)
def test_mismatched_data_is_rejected(change, reason):
    world = make_world(size=9)
    world.run()
    assert not differences(world, hello("again", world.spec._replace(step_size=8, seed=5)))
    assert reason in differences(world, hello("again", world.spec._replace(**change)))[0].text


def differences(world, greeting):
    return list(dataset_differences(world.run_spec, world.data, 0, greeting, {}))


SPANS = st.tuples(st.integers(0, 20), st.integers(0, 20))


@given(st.lists(st.tuples(st.booleans(), SPANS)), SPANS)
def test_span_set_behaves_like_a_set(changes, query):
    spans, expected = SpanSet(), set()
    for adds, span in changes:
        (spans.add if adds else spans.remove)([span])
        (expected.update if adds else expected.difference_update)(range(*span))
    assert [number for span in spans for number in range(*span)] == sorted(expected)
    assert spans.edges == sorted(set(spans.edges))
    assert [number for span in spans.missing([query]) for number in range(*span)] == sorted({*range(*query)} - expected)
    assert [number for span in spans.common([query]) for number in range(*span)] == sorted({*range(*query)} & expected)


@pytest.mark.parametrize("size", [1000, 1024, 1025])
def test_permutation_is_complete_and_shuffles_sorted_data(size):
    first, second = ([permute(index, size=size, seed=seed) for index in range(size)] for seed in (0, 1))
    assert sorted(first) == sorted(second) == list(range(size))
    assert first != second
    assert sum(index < size / 2 for index in first[:200]) == pytest.approx(100, abs=25)


def test_dataset_is_recognized_by_its_legacy_fingerprint():
    world = make_world(size=9)
    world.run()
    renamed = hello("again", world.spec._replace(dataset="new", alias=world.spec.dataset))
    assert not differences(world, renamed)
    assert world.data.join(0, renamed, has_started=True).spec.dataset == world.spec.dataset
