import json
import logging
import math
import resource
import threading
import time

import pytest
from support.children import wait_until
from support.tapes import merge_of, update

from hf_diloco.errors import DiLoCoError
from hf_diloco.storage import events
from hf_diloco.storage.saved_run import read_history
from hf_diloco.storage.tape import Tape, iterate_tape, read_events, read_tape

pytestmark = pytest.mark.fast


def test_write_and_read_round_trip(tmp_path):
    tape = Tape(tmp_path / "tape.jsonl")
    tape.write("start", time=1.0, incarnation=1)
    middle = tape.size_bytes
    tape.write("round", durable=True, version=(1, 2))
    tape.close()
    lines = read_tape(tmp_path / "tape.jsonl")
    assert [line["kind"] for line in lines] == ["start", "round"]
    assert lines[1]["version"] == [1, 2]
    assert [line["kind"] for line in iterate_tape(tmp_path / "tape.jsonl", middle)] == ["round"]


@pytest.mark.parametrize("torn", [b"", b'{"kind": "rou', b"x" * 100_000])
def test_truncated_last_line_is_removed(tmp_path, torn):
    path = tmp_path / "tape.jsonl"
    path.write_bytes(b'{"kind": "start", "seconds": 0, "incarnation": 3}\n' + torn)
    assert len(read_tape(path)) == 1
    assert read_history(path).incarnation == 3
    tape = Tape(path)
    tape.write("finish")
    tape.close()
    assert [json.loads(line)["kind"] for line in path.read_text().splitlines()] == ["start", "finish"]


def test_timestamps_continue_after_a_restart(tmp_path):
    path = tmp_path / "tape.jsonl"
    path.write_text(json.dumps({"kind": "start", "seconds": 2.0, "time": time.time() - 100}) + "\n")
    tape = Tape(path)
    tape.write("finish")
    tape.close()
    assert 102 <= read_tape(path)[-1]["seconds"] < 160


class FullDisk:
    """Limits this process's files to ``limit`` bytes, to simulate a full disk."""

    def __init__(self, limit):
        self._limit = limit

    def __enter__(self):
        self._before = resource.getrlimit(resource.RLIMIT_FSIZE)
        resource.setrlimit(resource.RLIMIT_FSIZE, (self._limit, self._before[1]))
        return self

    def __exit__(self, *_):
        resource.setrlimit(resource.RLIMIT_FSIZE, self._before)


def test_writer_waits_for_disk_space(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr("hf_diloco.storage.tape.RETRY_SECONDS", 0.01)
    tape = Tape(tmp_path / "tape.jsonl")
    tape.write("start", time=1.0)
    writer = threading.Thread(target=lambda: tape.write("round", durable=True, text="x" * 200))
    with caplog.at_level(logging.ERROR), FullDisk(tape.size_bytes + 50):
        writer.start()
        wait_until(lambda: caplog.records, "the first failure")
        writer.join(0.1)
        assert writer.is_alive()
    assert "cannot be written" in caplog.text
    assert "Training continues" in caplog.text
    writer.join(30)
    assert not writer.is_alive()
    tape.close()
    assert [line["kind"] for line in read_tape(tmp_path / "tape.jsonl")] == ["start", "round"]


def test_full_disk_does_not_block_closing(tmp_path):
    stopping = threading.Event()
    tape = Tape(tmp_path / "tape.jsonl", stopping)
    stopping.set()
    with FullDisk(0), pytest.raises(DiLoCoError, match="cannot be written"):
        tape.write("finish")
    tape.close()


def test_short_tape_continues_at_the_checkpoint_offset(tmp_path):
    """Later lines must start at the offset that the checkpoint recorded."""
    path = tmp_path / "tape.jsonl"
    path.write_text('{"kind": "start", "seconds": 0, "incarnation": 3}\n{"kind": "ro')
    tape = Tape(path, least_bytes=1000)
    tape.write("finish")
    tape.close()
    assert [line["kind"] for line in iterate_tape(path, 1000)] == ["finish"]
    assert [line["kind"] for line in read_tape(path)] == ["start", "start", "finish"], "the gap repeats the opening"


def test_events_round_trip(tmp_path):
    written = [
        events.Start(config={"max_grace_seconds": math.inf}),
        merge_of(update(0, "a/1.1"), journal=("step-0", 7)),
        events.Refusal(learner_id=1, reason="another model"),
    ]
    tape = Tape(tmp_path / "tape.jsonl")
    for event in written:
        tape.record(event)
    tape.close()
    assert [*map(events.to_line, read_events(tmp_path / "tape.jsonl"))] == [*map(events.to_line, written)]
    assert read_tape(tmp_path / "tape.jsonl")[-1].keys() == {"kind", "seconds", "learner_id", "reason"}


def test_unknown_kinds_and_keys_are_ignored():
    lines = [{"kind": "lease", "seconds": 2, "shard": 0}, {"kind": "finish", "stopped": True, "new": 1}]
    assert list(events.as_events(lines)) == [events.Event(seconds=2.0), events.Finish(stopped=True)]


def test_invalid_event_error_includes_file_and_field(tmp_path):
    path = tmp_path / "tape.jsonl"
    path.write_text(json.dumps({**events.to_line(merge_of()), "version": [1, "7"]}) + "\n")
    with pytest.raises(DiLoCoError, match=r"tape\.jsonl .* invalid 'round' event: Expected `int`.*version\[1\]"):
        read_history(path)
