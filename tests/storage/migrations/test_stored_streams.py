"""Tests that the stored lists of files of earlier releases are converted, and that today's are left alone."""

import json

import pytest
from support.stored_runs import unpack

from hf_diloco.data.leases.bookmark import read_bookmark
from hf_diloco.data.leases.catalog import digest_of
from hf_diloco.data.leases.matching import matched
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
