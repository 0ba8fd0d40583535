"""Tests that the stored lists of files of earlier releases are converted, and that today's are left alone."""

import json

import pytest
from support.stored_runs import unpack

from hf_diloco.data.leases.bookmark import read_bookmark
from hf_diloco.data.leases.catalog import digest_of
from hf_diloco.data.leases.matching import matched
from hf_diloco.data.leases.quarantine import BadRowsOfFile
from hf_diloco.protocol.data_records import RowCount
from hf_diloco.storage import events
from hf_diloco.storage.migrations.events import migrate_event
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.saved_run import latest_run
from hf_diloco.storage.tape import read_tape

pytestmark = pytest.mark.fast


def stored_stream(release, directory):
    """Return the checkpoint of a stored run of a stream, and the line of its first reader."""
    run = RunDirectory(unpack(release, "stream-interrupted", directory), create=False)
    return latest_run(run), next(line for line in read_tape(run.tape) if line["kind"] == "data_join")


@pytest.mark.parametrize(
    ("release", "version", "weights"), [("aed0e0f", 0, ()), ("b0a7560", 1, (1,)), ("15607a8", 2, (1,))]
)
def test_stored_stream_is_recognized_by_its_keys_and_samples(tmp_path, release, version, weights):
    saved, line = stored_stream(release, tmp_path)
    event, (data,) = events.from_line(line), saved.facts.data.datasets.values()
    files = event.spec.shards
    assert (files.version, files.weights, len(files.samples_of(0))) == (version, weights, 3)
    assert saved.run_spec.hello.data.shards.samples == files.samples
    assert matched(data.catalog, files).components == (0,)
    assert matched(data.catalog, files._replace(samples=((files.samples[0][0], "other content"),))) is None

    written_today = json.loads(json.dumps(events.to_line(event)))
    assert migrate_event(written_today) == written_today


def test_bookmark_on_a_tape_of_release_0_4_gets_its_catalog(tmp_path):
    _, line = stored_stream("aed0e0f", tmp_path)
    spec = events.from_line(line).spec
    label = digest_of([spec.shards.family, str(spec.seed), *spec.shards.keys])
    event = events.from_line({**line, "bookmark": f'["{label}",0,[[0,7]],0,0,0]'})
    assert read_bookmark(event.bookmark, spec).num_trained == 7


@pytest.mark.parametrize("release", ["aed0e0f", "15607a8"])
def test_rows_that_release_0_4_skipped_are_counted(tmp_path, release):
    saved, _ = stored_stream(release, tmp_path)
    path = saved.checkpoint.path / "checkpoint.json"
    index = json.loads(path.read_text())
    ((name, stored),) = index["meta"]["facts"]["data"]["datasets"].items()
    faults = [["row", [[at, at + 1]], ["a.jsonl"], "TypeError", 1, False] for at in (3, 9)]
    rows = [[name, fault, [learner_id]] for learner_id, fault in enumerate(faults)]
    batch = [name, ["load", [[20, 22]], [], "KeyError", 2, True], [0]]
    stored["quarantine"]["skipped"] = [rows[0], batch, rows[1]]
    path.write_text(json.dumps(index))

    data = latest_run(RunDirectory(path.parents[2], create=False)).facts.data.datasets[name]
    assert [item.fault.kind for item in data.quarantine.skipped] == ["load"]
    assert data.quarantine.rows.files == {
        "a.jsonl": BadRowsOfFile(RowCount(3, 1, 1, "a.jsonl", "TypeError"), 2, [0, 1])
    }
    assert data.coverage(None, None).num_skipped == 2
    assert data.quarantine.rows.num_forgiven == 2

    assert type(events.from_line({"kind": "quarantined", "item": rows[0]})) is events.Event
    assert events.from_line({"kind": "quarantined", "item": batch}).item == data.quarantine.skipped[0]
