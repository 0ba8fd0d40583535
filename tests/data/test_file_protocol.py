"""Virtual-time tests of streams that are leased by file, verified against the batches that the learners received."""

import random
from collections import Counter
from dataclasses import replace

import msgspec
import pytest
from data_world import SYNC_EVERY, World, hello, sharded

from hf_diloco.core.spans import size_of
from hf_diloco.data.leases.bookmark import read_bookmark
from hf_diloco.data.leases.catalog import Component, digest_of
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.data_records import FILE_SIZE, FileOrder, FileWant, StepData, file_key
from hf_diloco.protocol.learner.state import LearnerState
from hf_diloco.storage.migrations.streams import in_keys_of_run, missing_key_versions

pytestmark = pytest.mark.fast

BATCH, SPEEDS = 4, (0.25, 0.5)
_lengths = random.Random(0)
FILES = {f"file-{number}": _lengths.choice([0, 3, 10, 25]) for number in range(24)}
SIZE = sum(FILES.values())
SAMPLED = f"0:{file_key('file-0')}"


def make_world(files=FILES, total_steps=100, speeds=SPEEDS, **settings):
    settings.setdefault("max_skipped_fraction", 1.0)
    world = World(sharded(files), expected_learners=len(speeds) or 1, total_steps=total_steps, **settings)
    world.files = dict(files)
    for learner_id, step_seconds in enumerate(speeds):
        world.start(learner_id, step_seconds)
    return world


def examples_of(files):
    return {(file, offset) for file, length in files.items() for offset in range(length)}


def finish(world):
    """Run to completion, check the coverage against the merged steps, and return it and the examples of two epochs."""
    world.run()
    merged = world.in_global_model()
    (coverage,) = world.data.coverage()
    assert coverage.num_trained == len(merged)
    return coverage, *({example for epoch, example in merged if epoch == number} for number in range(2))


def restart(world, files):
    world.files |= files
    world.spec = sharded(files)
    for learner_id, step_seconds in enumerate(SPEEDS):
        world.start(learner_id, step_seconds)


def test_each_example_is_read_once_per_epoch_in_a_new_order():
    world = make_world(total_steps=140)  # enough for the slower learner to finish its files of the first epoch
    coverage, first, _ = finish(world)
    assert first == examples_of(FILES)
    assert max(world.reads().values()) == 1
    assert (coverage.num_examples, coverage.num_repeated, coverage.num_unread, world.warnings) == (SIZE, 0, 0, [])
    leases = sorted((lease for one in world.learners.values() for lease in one.leases), key=lambda lease: lease.base)
    orders = [[lease.key for lease in leases if lease.epoch == epoch][:10] for epoch in range(2)]
    assert orders[0] != orders[1]
    assert list(map(file_key, FILES))[:10] not in orders


def test_slow_learner_returns_the_windows_that_it_would_not_reach_before_the_run_ends(monkeypatch):
    # This world measures no progress, so the learners cannot estimate their remaining steps.
    monkeypatch.setattr(LearnerState, "steps_left", 1)
    files = {f"file-{number}": 60 for number in range(6)}
    _, first, second = finish(make_world(files, total_steps=160, speeds=(0.25, 4.0)))
    assert second
    assert len(examples_of(files) - first) <= BATCH


def check_random_faults(seed):
    rng = random.Random(seed)
    world = make_world(total_steps=200)
    for _ in range(rng.randint(1, 3)):
        at, seconds, who = rng.uniform(1, 10), rng.uniform(0.1, 5), rng.randrange(2)
        world.after(rng.uniform(0, 10), world.checkpoint)
        match rng.choice(["kill", "loss", "joiner", "cut", "syncer", "power"]):
            case "kill":
                world.after(at, world.kill, who)
                world.after(at + seconds, world.start, who, SPEEDS[who])
            case "loss":
                world.after(at, world.kill, 1)
            case "joiner":
                world.after(at, lambda: world.start(10 + len(world.processes), 0.3, step_size=3))
            case "cut":
                world.after(at, world.cut, who, seconds)
            case "syncer":
                world.after(at, world.crash, seconds)
            case "power":
                world.after(at, world.crash, seconds, True)
                world.after(at, lambda: [world.kill(learner_id) for learner_id in list(world.learners)])
                world.after(at + seconds, restart, world, FILES)
    coverage, first, _ = finish(world)
    assert first == examples_of(FILES)
    assert (coverage.num_examples, coverage.num_skipped, world.warnings) == (SIZE, 0, [])
    assert coverage.num_repeated <= world.reads().total() - len(world.reads())


@pytest.mark.parametrize("seed", range(3))
def test_all_examples_are_read_despite_random_faults(seed):
    check_random_faults(seed)


def test_long_shards_are_taken_over_at_their_merged_offsets():
    world = make_world({f"long-{number}": 10**6 for number in range(8)}, total_steps=80, speeds=(0.25,))
    world.run(until=10)
    merged = Counter(file_key(file) for _, (file, _) in world.in_global_model())
    world.start(0, 0.25)
    finish(world)
    before, after = world.processes.values()
    resumed = after.leases[0]
    assert resumed.key in [lease.key for lease in before.leases]
    assert resumed.offsets[0][0] == merged[resumed.key] > 0
    assert max(world.in_global_model().values()) == 1
    assert world.reads().total() - len(world.reads()) <= 2 * SYNC_EVERY * BATCH


def test_training_continues_on_spare_shards_while_the_syncer_is_down():
    world = make_world({f"file-{number}": 10 for number in range(200)}, total_steps=80, speeds=(0.25, 0.25))
    world.after(3, world.crash, 10)
    finish(world)
    assert all(sum(3 <= at < 13 for at in learner.stepped_at) >= 36 for learner in world.learners.values())
    assert max(world.reads().values()) == 1


@pytest.mark.parametrize("restarts_syncer", [False, True])
def test_files_keep_their_positions_when_others_are_removed_or_added(restarts_syncer):
    files = {f"file-{number}": 12 for number in range(36)}
    world = make_world(files, total_steps=200)
    kept = dict(list(files.items())[8:]) | {"new-0": 7, "new-1": 12}
    world.after(4, restart, world, kept)
    if restarts_syncer:
        world.after(8, world.crash, 0.1)
    _, first, second = finish(world)
    assert first >= examples_of(kept) == second
    assert max(world.in_global_model().values()) == 1
    assert world.warnings == [
        "Learner 0 has 2 new files in its training stream, and 8 were removed. The other files keep their positions."
    ]


def test_file_that_only_one_learner_has_is_left_to_it():
    world = make_world(total_steps=140)
    world.files["new"] = 9
    world.after(1, lambda: world.start(1, 0.5, shards=sharded(world.files).shards))
    _, first, _ = finish(world)
    assert first == examples_of(world.files)


def test_corrupt_file_is_confirmed_by_another_learner_and_skipped_in_every_epoch():
    world = make_world(total_steps=200)
    file = next(file for file, length in FILES.items() if length == 25)
    world.corrupt[file] = 5
    world.after(35, world.crash, 0.1)
    coverage, first, second = finish(world)
    assert first == second == examples_of(FILES | {file: 5})
    assert (coverage.num_skipped_files, coverage.num_examples) == (1, SIZE - 20)
    assert "1 unreadable file skipped" in str(coverage)
    assert f"Skipping the rest of {file} at example 5, on which learners [0, 1] failed: Truncated" in world.warnings[-1]


@pytest.mark.parametrize(
    ("change", "num_datasets"),
    [
        ({"family": "other"}, 2),
        ({"keys": sharded("abcdef").shards.keys}, 2),
        ({"samples": ((SAMPLED, "b"),)}, 2),
        ({}, 1),
    ],
)
def test_streams_are_shared_only_if_they_match(change, num_datasets):
    world = make_world(speeds=())
    shards = world.spec.shards._replace(samples=((SAMPLED, "a"),))
    for learner_id, own in enumerate([shards, shards._replace(**change)]):
        world.data.join(learner_id, hello("new", world.spec._replace(shards=own)), has_started=True)
    assert len(world.data.coverage()) == num_datasets


def test_stream_that_a_run_has_read_in_order_stays_so():
    world = make_world(speeds=())
    for spec in (world.spec._replace(shards=None), world.spec):
        assert world.data.join(0, hello("new", spec), has_started=True).spec.shards is None


@pytest.mark.long
def test_state_of_100_000_shards_is_small_and_does_not_grow():
    world = make_world({f"file-{number}": 1 for number in range(100_000)}, speeds=())
    sizes = []
    for number in range(3):
        world.data.join(0, hello(f"process-{number}", world.spec), has_started=True)
        request = ms.DataRequest(
            number=1, first_record=0, held=(), num_wanted=0, file_wants=(FileWant(0, 0, 1000, 1000, 1000),)
        )
        world.send = lambda _, lease: setattr(world, "lease", lease)
        world.data.take(0, request, world.rounds, 0.0)
        bases = [shard.base for shard in world.lease.leases]
        read, empty = tuple((at, at + 1) for at in bases), tuple((at + 1, at + FILE_SIZE) for at in bases)
        report = ms.DataReport(first_record=0, steps=(StepData(0, read, dropped=empty),), is_settled=True)
        world.data.take(0, report, world.rounds, 0.0)
        sizes.append(len(msgspec.json.encode(world.data.snapshot())))
    assert world.data.coverage()[0].num_trained == 3000
    assert max(sizes) < min(min(sizes) + 50, 1_000_000)
    assert sum(len(msgspec.json.encode(event)) > 100_000 for event in world.tape) == 1, "the keys are taped once"


@pytest.mark.parametrize("seed", range(3))
def test_every_stretch_of_the_order_draws_evenly_on_files_sorted_by_source(seed):
    component = Component()
    component.add("", "".join(file_key(str(index)) for index in range(400)), 0)
    first, second = ([component.locate(400 * epoch + turn, seed)[1] for turn in range(400)] for epoch in (0, 1))
    assert sorted(first) == sorted(second) == list(range(400))
    assert first != second
    for start in range(0, 400, 16):  # four sources of 100 files
        assert sorted(index // 100 for index in first[start : start + 16]) == sorted([0, 1, 2, 3] * 4)


def new_run(bookmark, files=FILES, **changes):
    world = make_world(files, total_steps=140, speeds=())
    world.bookmark, world.resumed_from = bookmark, "an earlier run"
    for learner_id, step_seconds in enumerate(SPEEDS):
        world.start(learner_id, step_seconds, start=100, **changes)
    return world


@pytest.mark.parametrize("seeds", [(0, 0), (1, 2)])
def test_new_runs_continue_from_the_bookmark_of_a_checkpoint(seeds):
    (world := make_world()).run(until=5)
    trained = set()
    for seed in seeds:
        bookmark = world.learners[0].cursor.bookmark
        num_before = len(trained)
        trained |= world.in_global_model().keys()
        assert len(trained) > num_before + 5 * BATCH
        (world := new_run(bookmark, seed=seed)).run(until=5)
    world.run()
    assert {example for epoch, example in trained | world.reads().keys() if epoch == 0} == examples_of(FILES)
    assert len(trained & world.reads().keys()) <= len(SPEEDS) * max(FILES.values())
    (coverage,) = world.data.coverage()
    assert (coverage.num_examples, coverage.num_repeated, world.warnings) == (SIZE, 0, [])


OTHER_BUFFER = (FileOrder(0, file_key("file-0"), buffer_sizes=(800,)),)


@pytest.mark.parametrize(
    ("shards", "reason"),
    [
        (sharded([f"other-{file}" for file in FILES]).shards, "a position in other files"),
        (sharded(FILES).shards._replace(family="another partition"), "a position in other files"),
        (sharded(FILES, orders=OTHER_BUFFER).shards, "its shuffle buffer is 800 instead of 80"),
        (None, "has read the stream file by file"),
        (sharded([*FILES, "new"]).shards, None),
    ],
)
def test_bookmark_must_hold_a_position_in_the_stream(shards, reason):
    world = make_world(dict.fromkeys(FILES, 1000), speeds=())
    world.start(0, 0.25, shards=sharded(FILES, orders=(OTHER_BUFFER[0]._replace(buffer_sizes=(80,)),)).shards)
    world.run(until=5)
    spec = world.spec._replace(shards=shards, start=100)
    resumed = replace(hello("new", spec), bookmark=world.learners[0].cursor.bookmark, run_key="an earlier run")
    found = make_world(speeds=()).data.why_unresumable(0, resumed, has_started=False, is_own=False)
    assert reason in found if reason else found is None


def test_bookmark_stays_current_while_long_shards_are_read():
    files = {f"file-{number}": 1000 for number in range(24)}
    (world := make_world(files, total_steps=200)).run(until=30)
    known = read_bookmark(world.learners[0].cursor.bookmark, world.spec)
    num_behind = len(world.in_global_model()) - size_of(known.trained)
    assert 0 <= num_behind <= 3 * SYNC_EVERY * BATCH * len(SPEEDS) < size_of(known.trained)


def test_checkpoint_without_a_bookmark_continues_a_stream_of_few_files_in_order():
    world = make_world(speeds=())
    spec = sharded("abc", num_readers=2)._replace(start=40)
    assert world.data.join(0, hello("new", spec), has_started=False).spec.shards is None
    assert (world.data.coverage()[0].num_trained, world.warnings) == (40, [])


def rows_read(world):
    return Counter(example for _, example in world.reads().elements())


def large_files(source, count=12, length=5000):
    return {f"{source}-{number}": length for number in range(count)}


def test_plentiful_files_are_preprocessed_once_and_no_reader_waits():
    world = make_world({f"file-{number}": 30 + number % 40 for number in range(64)}, total_steps=200)
    world.run()
    assert world.num_preprocessed == rows_read(world).total() == len(rows_read(world))
    assert [learner.num_waits for learner in world.learners.values()] == [0, 0]


def test_late_learners_share_few_files():
    world = make_world(large_files("web", 2), total_steps=60, speeds=(0.25,))
    for learner_id in range(1, 5):
        world.after(learner_id, world.start, learner_id, 0.25)
    world.run()
    assert max(rows_read(world).values()) == 1
    assert all(len(learner.batches) > 30 and not learner.num_waits for learner in world.learners.values())


def test_learners_divide_a_shared_file_while_the_syncer_is_down():
    world = make_world(large_files("web", 1), total_steps=160, speeds=(0.25, 0.25))
    world.after(8, world.crash, 25)
    coverage, _, _ = finish(world)
    assert all(sum(8 <= at < 33 for at in learner.stepped_at) == 100 for learner in world.learners.values())
    assert coverage.num_repeated == rows_read(world).total() - len(rows_read(world)) <= 4 * BATCH


def test_long_evaluation_repeats_nothing():
    world = make_world(large_files("web", 40, 100), total_steps=130, speeds=(8, 8))
    world.deadline, world.tick_seconds = 2000, 4
    world.learners[0].pauses[10] = 800
    world.run()
    assert len(world.learners[0].batches) > 20
    assert max(rows_read(world).values()) == 1


def test_returning_learner_gives_up_what_others_have_taken():
    world = make_world(large_files("web", 1), total_steps=120, speeds=(0.25, 0.25))
    world.learners[0].pauses[20] = 15
    world.after(8, world.data.revoke, 0)
    world.after(9, world.start, 2, 0.25)
    world.run()
    others = {example for who in (1, 2) for batch in world.learners[who].batches for example in batch}
    repeats = [step for step, batch in enumerate(world.learners[0].batches) if others.intersection(batch)]
    assert 20 <= max(repeats) <= 23 < len(world.learners[0].batches) - 10


def test_short_disconnect_during_a_long_step_costs_no_data():
    world = make_world(large_files("web", 1), total_steps=16, speeds=(30, 30))
    world.after(200, world.cut, 0, 100)
    world.after(250, world.start, 2, 30)
    world.run()
    assert max(rows_read(world).values()) == 1


WEB, CODE, MATH = map(large_files, ("web", "code", "math"))
STAGES = {"added": (WEB, CODE, MATH), "dropped": (CODE,), "reordered": (CODE, WEB), "replaced": (MATH, WEB)}


def mixture_world(*sources, bookmark=""):
    world = World(sharded(*sources), total_steps=100)
    world.files, world.bookmark = WEB | CODE | MATH | {"web-new": 50}, bookmark
    world.start(0, 0.25, start=int(bool(bookmark)))
    return world


@pytest.mark.parametrize("change", STAGES)
def test_sources_keep_their_positions_when_the_mixture_changes(change):
    world = mixture_world(WEB, CODE)
    world.after(8, lambda: world.start(0, 0.25, shards=sharded(*STAGES[change]).shards))
    world.after(12, world.crash, 0.1)
    world.after(16, world.start, 0, 0.25)
    coverage, first, _ = finish(world)
    assert world.in_global_model().total() == len(first)
    counts = [sum(file in source for file, _ in first) for source in (WEB, CODE, MATH)]
    assert [source.num_trained for source in coverage.sources] == [count for count in counts if count]
    assert str(coverage.sources[0]) == f"0: {counts[0]} examples trained, in pass 1 (0 complete), 12 files"


def test_bookmark_survives_changes_of_files_and_sources():
    world = mixture_world(WEB, CODE)
    world.after(3, lambda: world.start(0, 0.25, shards=sharded([*WEB, "web-new"], CODE).shards))
    world.run()
    second = mixture_world(MATH, CODE, WEB, bookmark=world.learners[0].cursor.bookmark)
    second.after(5, second.crash, 0.1)
    second.run()
    assert len(rows_read(world) & rows_read(second)) <= 3 * SYNC_EVERY * BATCH
    num_forgotten = len(rows_read(world) | rows_read(second)) - second.data.coverage()[0].num_trained
    assert 0 <= num_forgotten <= 3 * SYNC_EVERY * BATCH


def test_bookmark_of_release_0_4_keeps_its_keys():
    former = sharded(FILES).shards
    spec = sharded([f"renamed-{file}" for file in FILES], version=2)._replace(start=5)
    first = replace(hello("new", spec), bookmark=f'["{digest_of(["family", "0", *former.keys])}",0,[[0,7]],0,0,0]')
    second = replace(first, other_files=(former,))
    world = World(spec, total_steps=10)
    assert [missing_key_versions(world.data.state, one) for one in (first, second)] == [(0,), ()]
    plan = world.data.join(0, in_keys_of_run(world.data.state, second), has_started=False)
    assert (plan.spec.shards.version, world.data.coverage()[0].num_trained, world.warnings) == (0, 7, [])


def test_sources_with_equal_file_names_are_told_apart_by_their_samples():
    world, key = make_world(speeds=()), file_key("file-0")
    for learner_id, digests in enumerate(["ab", "ab", "ba"]):
        samples = tuple((f"{source}:{key}", digest) for source, digest in enumerate(digests))
        world.data.join(learner_id, hello("new", sharded(FILES, FILES, samples=samples)), has_started=True)
    assert [reader.components for reader in world.data.snapshot().readers.values()] == [(0, 1), (0, 1), (1, 0)]
    assert len(world.data.coverage()) == 1


@pytest.mark.parametrize(("reader_speed", "is_early"), [(1, True), (1000, False)])
def test_reader_starts_the_next_pass_only_if_sharing_a_file_would_take_long(reader_speed, is_early):
    files = {"short": 160, "medium": 240, "long": 280}
    world = make_world(files, total_steps=130, speeds=(1, 1, 1))
    world.reader_speed, world.waits_for_readers, world.tick_seconds = reader_speed, True, 1
    world.run(until=52)
    num_ahead = sum(epoch > 0 for epoch, _ in world.in_global_model())
    assert world.data.coverage()[0].sources[0].num_ahead == num_ahead
    assert (num_ahead > 0) == is_early
    _, first, _ = finish(world)
    assert first == examples_of(files)
    assert max(world.reads().values()) == 1
    assert ["begin the next pass" in text for text in world.warnings] == [True] * is_early


def test_readers_get_at_most_one_pass_ahead_of_a_huge_file():
    world = make_world({"a": 80, "b": 80, "huge": 10**6}, total_steps=150, speeds=(1, 1, 1))
    world.reader_speed, world.tick_seconds = 0.1, 1
    world.run()
    assert {epoch for epoch, _ in world.reads()} == {0, 1}
