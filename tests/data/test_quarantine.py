"""Virtual-time tests of finding and skipping bad examples."""

import random
from itertools import product

import pytest
from data_world import World, sharded

from hf_diloco.protocol.data_records import DataSpec

pytestmark = pytest.mark.fast

BATCH, SIZE = 4, 400


def make_world(order="random", num_learners=2, size=SIZE, **settings):
    settings.setdefault("max_skipped_fraction", 1.0)
    world = World(DataSpec("data", order, size, BATCH, num_epochs=1), expected_learners=num_learners, **settings)
    for learner_id in range(num_learners):
        world.start(learner_id, 0.25)
    return world


def poison(world, bad, failure="crash"):
    world.failure = lambda learner, epoch, example: failure if example == bad else None


def missing(world):
    """Run to completion, and return the examples that are not in the model, all of which must be counted as skipped."""
    world.run()
    (coverage,) = world.data.coverage()
    absent = set(range(world.spec.epoch_size)) - {example for _, example in world.in_global_model()}
    assert (coverage.num_skipped, coverage.num_unread) == (len(absent), 0)
    assert coverage.num_trained == world.spec.epoch_size - len(absent)
    return absent


def check_bad_example(order, failure, num_learners, bad):
    world = make_world(order, num_learners)
    poison(world, bad, failure)
    absent = missing(world)
    assert bad in absent
    assert len(absent) <= BATCH
    assert len(world.failures) == 3
    assert len(set(world.failures)) >= min(num_learners, 2)
    assert [text[:21] for text in world.warnings] == [f"Skipping a batch of {len(absent)}"]


@pytest.mark.parametrize(
    ("order", "failure", "num_learners", "bad"),
    [
        ("random", "crash", 2, 7),
        ("random", "nan", 3, 7),
        ("sequential", "crash", 1, 0),
        ("sequential", "crash", 1, SIZE - 1),
        ("sequential", "nan", 1, 100),
        ("stream", "crash", 2, 100),
    ],
)
def test_bad_example_costs_three_failures_and_one_batch(order, failure, num_learners, bad):
    check_bad_example(order, failure, num_learners, bad)


@pytest.mark.long
@pytest.mark.parametrize("failure", ["crash", "nan"])
def test_bad_example_at_any_position_is_skipped(failure):
    for num_learners, bad in product([1, 2, 3], range(0, SIZE, 57)):
        check_bad_example("sequential", failure, num_learners, bad)


@pytest.mark.parametrize("failure", ["crash", "nan"])
def test_bad_example_in_a_shard_is_skipped(failure):
    world = World(sharded("abcdefghijkl"), expected_learners=2, total_steps=250)
    world.files = dict.fromkeys("abcdefghijkl", 40)
    world.failure = lambda learner, *example: failure if example == (0, ("c", 20)) else None
    for learner_id in range(2):
        world.start(learner_id, 0.25)
    world.run()
    absent = set(product("abcdefghijkl", range(40))) - {one for epoch, one in world.in_global_model() if epoch == 0}
    assert ("c", 20) in absent
    assert len(absent) == world.data.coverage()[0].num_skipped <= BATCH


def test_skipped_data_stays_skipped_after_the_syncer_restarts():
    world = make_world("sequential", size=1100)
    poison(world, 7)
    world.after(30, world.crash, 0.5, True)
    world.after(31, lambda: [world.start(learner_id, 0.25) for learner_id in range(2)])
    assert 7 in missing(world)
    assert len(world.failures) == 3


@pytest.mark.parametrize(("order", "bad"), [("random", 7), ("sequential", SIZE - 1)])
def test_bad_example_is_skipped_in_later_epochs_and_on_new_machines(order, bad):
    world = World(DataSpec("data", order, SIZE, BATCH, num_epochs=3), max_skipped_fraction=1.0)
    poison(world, bad, "nan")
    world.start(0, 0.25)
    while not world.warnings:
        world.run(until=world.now + 1)
    world.kill(0)
    world.crash(0.5)
    world.after(1, world.start, 1, 0.25)
    world.run()
    assert world.failures == [0] * 3
    absent = set(product(range(3), range(SIZE))) - world.in_global_model().keys()
    assert absent >= {(epoch, bad) for epoch in range(3)}
    (coverage,) = world.data.coverage()
    assert (coverage.num_skipped, coverage.num_unread) == (len(absent), 0)
    assert len(absent) <= 3 * BATCH


def test_run_stops_at_the_limit_and_continues_once_the_data_is_fixed():
    world = make_world("sequential", max_quarantined=0)
    poison(world, 100)
    world.run(until=40)
    assert "max_quarantined=0" in world.refusals[0] == world.data.stop_reason
    poison(world, None)
    world.crash(0.1)
    world.after(1, world.start, 0, 0.25)
    assert missing(world) == set()


@pytest.mark.parametrize("from_step", [0, 1, 9])
def test_script_that_always_fails_consumes_no_data(from_step):
    world = make_world(num_learners=1)
    world.failure = lambda learner, *_: "crash" if len(learner.batches) >= from_step and world.now < 45 else None
    assert missing(world) == set()
    assert len(world.failures) > 10


@pytest.mark.parametrize("failure", ["crash", "nan"])
def test_broken_machine_consumes_no_data(failure):
    """It fails on particular examples, as one with too little memory does."""
    world = make_world()
    world.failure = lambda learner, _, example: failure if learner.learner_id == 1 and example % 20 == 0 else None
    assert missing(world) == set()
    assert len(world.failures) >= 3


@pytest.mark.parametrize("second", [104, 116, 140])
def test_good_data_that_two_resets_discarded_is_trained_by_the_only_learner(second):
    world = make_world("sequential", num_learners=1)
    world.failure = lambda learner, _, example: "nan" if example in (100, second) else None
    assert missing(world) == {*range(100, 100 + BATCH), *range(second, second + BATCH)}


def test_two_unrelated_resets_consume_no_data():
    world = make_world("sequential", num_learners=1)
    world.failure = lambda learner, *_: "nan" if len(learner.batches) in (25, 44) else None
    assert missing(world) == set()
    assert len(world.failures) == 2


def test_run_ends_if_its_only_learner_keeps_producing_nan():
    world = make_world("sequential", num_learners=1)
    world.failure = lambda learner, *_: "nan" if len(learner.batches) >= 30 else None
    world.run()
    (coverage,) = world.data.coverage()
    assert (coverage.num_skipped, coverage.num_trained + coverage.num_unread) == (0, SIZE)
    assert len(world.learners[0].batches) <= 3 * SIZE // BATCH


def check_frequent_kills(seed):
    rng = random.Random(seed)
    world = make_world(size=800, num_learners=rng.randint(1, 3))
    at = 0
    for _ in range(12):
        at += rng.uniform(1, 6)
        world.after(at, world.start, rng.randrange(len(world.learners)), 0.25)
    assert missing(world) == set()


def test_frequent_kills_consume_no_data():
    check_frequent_kills(0)


@pytest.mark.long
def test_many_runs_with_frequent_kills_consume_no_data():
    for seed in range(1, 20):
        check_frequent_kills(seed)
