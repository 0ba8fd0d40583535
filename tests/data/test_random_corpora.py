"""Seeded random corpora and clusters in virtual time, checked against the examples that the learners received."""

import random
from collections import Counter

import pytest
from data_world import World, sharded

from hf_diloco.protocol.messages import Alive

pytestmark = pytest.mark.fast

STEP_SECONDS = 1.0
ALIVE_SECONDS = 100.0
MAX_HELD_STEPS = 17  # twice the lead, and the step in progress


def skewed(rng, largest):
    """Draw a number between 1 and ``largest``, with every order of magnitude equally likely."""
    return round(largest ** rng.random())


def random_run(seed):
    """Run 1 to 64 readers on 1 to 200 files in 1 to 4 sources, with late joiners and pauses but no failure."""
    rng = random.Random(seed)
    num_files = rng.choice([1, 200, *(skewed(rng, 200) for _ in range(4))])
    cuts = sorted(rng.sample(range(1, num_files), min(rng.randrange(4), num_files - 1)))
    num_readers = rng.choice([1, 64, *(skewed(rng, 64) for _ in range(4))])
    num_learners = rng.choice([count for count in range(1, 9) if num_readers % count == 0])
    num_steps, batch_size = 80, rng.randint(1, 2)
    weights = tuple(rng.uniform(0.1, 1) for _ in range(len(cuts) + 1))
    sources = []
    for start, stop, weight in zip([0, *cuts], [*cuts, num_files], weights, strict=True):
        num_rows = num_steps * batch_size * num_readers * weight / sum(weights) * rng.choice([0.02, 0.3, 0.5, 1.5])
        sources.append({f"file-{n}": 1 + int(rng.expovariate((stop - start) / num_rows)) for n in range(start, stop)})
    own_readers = num_readers // num_learners
    spec = sharded(*sources, step_size=batch_size * own_readers, num_readers=own_readers, weights=weights)
    world = World(spec, total_steps=num_steps)
    world.files = {file: length for source in sources for file, length in source.items()}
    world.deadline, world.tick_seconds = 10_000, 1.0
    world.reader_speed = 100  # so that sharing a file is always worth the wait

    def start(learner_id, step_seconds, pauses):
        world.start(learner_id, step_seconds)
        world.learners[learner_id].pauses = pauses
        world.after(ALIVE_SECONDS, report_alive, world.learners[learner_id])

    def report_alive(learner):
        """Without these reports, the syncer takes a long evaluation for a hang, and gives the data to others."""
        if learner.is_alive:
            learner.send(Alive())
            world.after(ALIVE_SECONDS, report_alive, learner)

    evaluation = {rng.randrange(20, 40): 700} if rng.random() < 0.3 else {}
    for learner_id in range(num_learners):
        delay = rng.choice([0, rng.uniform(0, 40)]) if learner_id else 0
        pauses = {rng.randrange(num_steps): rng.uniform(0, 40)} | evaluation
        world.after(delay, start, learner_id, STEP_SECONDS * rng.uniform(1, 2), pauses)
    world.run()
    return world, sources


def check_random_run(seed):
    world, sources = random_run(seed)
    learners, files = world.learners.values(), world.spec.shards
    assert max(world.reads().values()) == 1, "no row is read twice in one pass"

    # A pass begins when the previous one has no row left to lease. Learners never wait for each other, so some of
    # those rows are still in their windows.
    steps = sorted(step for one in learners for step in zip(one.stepped_at, one.batches, strict=True))
    leased = {}
    for learner in learners:
        for at, lease in learner.granted:
            file = learner.names[lease.key]
            for start, stop in lease.offsets:
                for row in range(start, min(stop, world.files[file])):
                    example = lease.epoch, (file, row)
                    leased[example] = min(at, leased.get(example, at))
    for source, weight in zip(sources, files.weights, strict=True):
        rows = [(file, row) for file, length in source.items() for row in range(length)]
        share = weight / sum(files.weights)
        max_held = len(learners) * (MAX_HELD_STEPS * world.spec.step_size * share + 2 * files.num_readers)
        num_read = Counter()
        for at, batch in steps:
            for epoch in (epoch for epoch, (file, _) in batch if file in source):
                if epoch and not num_read[epoch]:
                    assert max(leased[epoch - 1, row] for row in rows) <= at
                    assert len(rows) - num_read[epoch - 1] <= max_held
                num_read[epoch] += 1

    merged = world.in_global_model()
    (coverage,) = world.data.coverage()
    assert (coverage.num_trained, coverage.num_repeated, world.warnings) == (merged.total(), 0, [])
    for source, reported in zip(sources, coverage.sources, strict=True):
        by_epoch = Counter(epoch for epoch, (file, _) in merged if file in source)
        assert (reported.num_files, reported.num_trained) == (len(source), by_epoch.total())
        assert reported.num_passes == max(by_epoch) + 1
        assert all(by_epoch[epoch] == sum(source.values()) for epoch in range(reported.num_complete_passes))
    return world, sources


@pytest.mark.parametrize("seed", [1, 3, 4, 10])
def test_no_row_repeats_before_its_source_is_exhausted(seed):
    check_random_run(seed)


@pytest.mark.long
@pytest.mark.extended
def test_no_row_repeats_in_many_random_runs():
    for seed in range(11, 27):
        check_random_run(seed)
