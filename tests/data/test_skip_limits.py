"""Virtual-time tests of counting lost rows and files, of the limits on them, and of retrying files."""

import json

import pytest
from data_world import World, hello, sharded

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.core.spans import SpanSet
from hf_diloco.data.leases.cursor import DataCursor
from hf_diloco.data.leases.quarantine import Quarantine, Skipped
from hf_diloco.data.leases.skip_limits import exceeded_limit
from hf_diloco.data.leases.state import DatasetState, DataState
from hf_diloco.protocol.data_records import DataFault, DataSpec, RowCount, StepData
from hf_diloco.protocol.messages import DataReport
from hf_diloco.syncer.data.distribution import Distribution

pytestmark = pytest.mark.fast

FILES = dict.fromkeys("abcdefghijkl", 20)


def report_rows(world, *counts):
    """Let a new process read one example and report some counts. Return why the run is stopped, if it is."""
    greeting = hello(f"process-{len(world.tape)}", world.spec)
    world.data.join(0, greeting, has_started=True)
    step = StepData(1, ((0, 1),), rows=tuple(RowCount(*count, "a.parquet", "TypeError") for count in counts))
    world.data.take(0, DataReport(first_record=0, steps=(step,)), world.rounds, 0.0)
    return world.data.stop_reason


def test_rows_count_once_although_learners_and_the_syncer_restart(tmp_path):
    world = World(sharded(FILES), total_steps=9)
    world.data = Distribution(world.run_spec, world, world, tmp_path)
    for _ in range(2):
        report_rows(world, (0, 1000, 7), (900, 1000, 2))
    (line,) = map(json.loads, (tmp_path / "quarantine.jsonl").read_text().splitlines())
    assert (line["kind"], line["file"], line["num_rows"], line["error"]) == ("row", "a.parquet", 9, "TypeError")
    assert ["9 of 2,000 rows" in text for text in world.warnings] == [True]
    world.resume(rolls_back=False)
    report_rows(world, (900, 1000, 2), (1800, 1000, 1))
    assert world.data.coverage()[0].num_skipped == 10


@pytest.mark.parametrize(
    ("num_rows", "num_bad", "settings", "reason"),
    [
        (10**9, 10**6, {}, None),
        (300, 100, {}, None),
        (300, 101, {}, "101 of the 300 rows read so far are bad (max_skipped_fraction=0.01)"),
        (300, 101, {"max_skipped_fraction": 0.5}, None),
        (300, 101, {"max_quarantined": 101}, None),
        (10**9, 1, {"max_quarantined": 0}, "max_quarantined=0"),
    ],
)
def test_run_stops_at_a_share_of_its_rows(num_rows, num_bad, settings, reason):
    stop = report_rows(World(sharded(FILES), total_steps=9, **settings), (0, num_rows, num_bad))
    assert reason in stop if reason else stop is None


def test_rows_that_stopped_a_run_do_not_stop_it_again():
    world = World(sharded(FILES), total_steps=9)
    assert "TypeError" in report_rows(world, (0, 1000, 400))
    world.resume(rolls_back=False)
    assert report_rows(world, (600, 1000, 1)) is None
    assert "801 of the 3,000 rows" in report_rows(world, (1599, 1000, 400))


@pytest.mark.parametrize(
    ("num_batches", "num_read", "size", "stops"),
    [
        (100, 999, 10**6, False),
        (101, 999, 10**6, True),
        (101, 10**6, 10**6, False),
        (100, 999, None, False),
        (2, 9, 200, False),
        (3, 9, 200, True),
        (3, 400, 200, False),
    ],
)
def test_run_stops_at_a_share_of_its_batches(num_batches, num_read, size, stops):
    *known, new = (Skipped("data", DataFault("load", ((at, at + 1),)), (0,)) for at in range(num_batches))
    spec, trained = DataSpec("data", "random" if size else "stream", size, 1), SpanSet.of([(0, num_read)])
    state = DataState({"data": DatasetState(spec, trained=trained, quarantine=Quarantine(skipped=known))})
    assert bool(exceeded_limit(SyncerConfig(), state, "data", new)) == stops


def run_with_corrupt(files, offset=0, until=25, max_skipped_fraction=0.5):
    world = World(sharded(FILES), expected_learners=2, total_steps=200, max_skipped_fraction=max_skipped_fraction)
    world.files, world.corrupt = FILES, dict.fromkeys(files, offset)
    for learner_id in range(2):
        world.start(learner_id, 0.25)
    world.run(until=until)
    return world


def test_run_stops_at_a_share_of_its_files():
    assert "1 of the stream's 12 files cannot be read" in run_with_corrupt("a", max_skipped_fraction=None).refusals[0]
    assert not run_with_corrupt("abc", max_skipped_fraction=0.25).refusals
    assert "4 of the stream's 12 files" in run_with_corrupt("abcd", max_skipped_fraction=0.25).refusals[0]


def test_few_bad_rows_stop_a_run_once_its_stream_has_been_read():
    world = World(sharded(FILES), total_steps=200)
    world.files = FILES
    assert report_rows(world, (0, 240, 3)) is None
    world.start(0, 0.25)
    world.run(until=30)
    assert "3 of the 240 rows" in world.refusals[0]
    assert world.data.coverage()[0].num_trained < 2 * 240


def test_run_stops_if_a_source_has_no_readable_file():
    assert "no file of one source" in run_with_corrupt(FILES, max_skipped_fraction=1.0).refusals[0]


def test_each_part_of_a_resharded_file_is_skipped(monkeypatch):
    announce = DataCursor.announce
    monkeypatch.setattr(DataCursor, "announce", lambda self, fault: announce(self, fault._replace(names=("one",))))
    world = run_with_corrupt("abcde", until=500)
    (coverage,) = world.data.coverage()
    assert (world.rounds.phase, coverage.num_skipped_files, coverage.num_examples) == ("finished", 1, 7 * 20)
    assert len(world.warnings) == 2


def test_repaired_file_is_read_after_a_resume():
    world = run_with_corrupt("cd", offset=5)
    assert world.data.coverage()[0].num_skipped_files == 2
    del world.corrupt["c"]
    world.crash(0.5)
    world.after(15, world.crash, 0.5)  # the retry must also follow from the tape
    world.run()
    merged, (coverage,) = world.in_global_model(), world.data.coverage()
    assert {offset for epoch, (file, offset) in merged if (epoch, file) == (0, "c")} == set(range(20))
    assert (coverage.num_skipped_files, coverage.num_examples, coverage.num_trained) == (1, 225, len(merged))
