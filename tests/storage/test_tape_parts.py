"""Tests for splitting, compressing and deleting the event tape."""

import shutil
import time
from contextlib import closing
from pathlib import Path

import pytest

from hf_diloco.errors import DiLoCoError
from hf_diloco.storage import tape_parts
from hf_diloco.storage.tape import Tape, follow_tape, iterate_tape, read_tape
from hf_diloco.storage.tape_parts import whole_bytes

pytestmark = pytest.mark.fast


@pytest.fixture
def path(tmp_path, monkeypatch):
    """A tape of several parts with 100 numbered events."""
    monkeypatch.setattr(tape_parts, "PART_BYTES", 1000)
    with closing(Tape(tmp_path / "tape.jsonl")) as tape:
        tape.write("start", time=time.time() - 100, incarnation=1)
        tape.write("layout", num_fragments=3)
    append(tmp_path / "tape.jsonl", range(100))
    return tmp_path / "tape.jsonl"


def append(path, values, **options):
    with closing(Tape(path, **options)) as tape:
        for value in values:
            tape.write("round", number=value)
        return tape.size_bytes


def numbers(path, first_byte=0):
    return [line["number"] for line in iterate_tape(path, first_byte) if line["kind"] == "round"]


def test_parts_are_compressed_and_read_as_one_tape(path):
    assert {part.suffix for part in (path.parent / "tape").iterdir()} == {".gz"}
    assert len(tape_parts.list_parts(path)) > 3
    assert [line["kind"] for line in read_tape(path)] == ["start", "layout", *["round"] * 100]
    for end, line in list(follow_tape(path))[2:]:
        assert numbers(path, end) == list(range(line["number"] + 1, 100))
    assert whole_bytes(path) == end == append(path, ())
    assert tape_parts.is_intact(path)


def test_reader_keeps_its_place_while_the_writer_begins_new_files(path):
    seen, offset = [], whole_bytes(path)
    with closing(Tape(path)) as tape:
        for number in range(100):
            tape.write("round", number=number)
            ((offset, line),) = follow_tape(path, offset)
            seen.append(line["number"])
    assert seen == list(range(100))


def test_deleted_parts_leave_the_offsets_the_clock_and_the_description_of_the_run(path):
    end, kept_from = whole_bytes(path), tape_parts.list_parts(path)[-1].end
    shutil.rmtree(path.parent / "tape")
    assert (tape_parts.is_intact(path), tape_parts.is_intact(path, kept_from)) == (False, True)
    append(path, range(100, 150))
    assert numbers(path, end) == list(range(100, 150))
    assert [line["kind"] for line in read_tape(path)[:3]] == ["start", "layout", "round"]
    assert read_tape(path)[-1]["seconds"] >= 100


def test_deleted_tape_is_not_padded(path):
    shutil.rmtree(path.parent / "tape")
    path.unlink()
    append(path, [7], least_bytes=10**12)
    assert path.stat().st_size < 200
    assert numbers(path, 10**12) == numbers(path) == [7]


@pytest.mark.parametrize("is_missing", [True, False])
def test_missing_or_outdated_current_file_is_replaced(path, is_missing):
    """A slow copy of a running tape can hold a file both as `tape.jsonl` and as a part."""
    outdated = path.read_bytes()
    append(path, range(100, 150))
    path.unlink() if is_missing else path.write_bytes(outdated)
    kept = numbers(path)
    assert kept == list(range(len(kept)))
    append(path, [-1])
    assert numbers(path) == [*kept, -1]
    assert tape_parts.is_intact(path)


@pytest.mark.parametrize("step", ["rename", "replace"])
def test_crash_while_beginning_a_file_loses_no_event(path, monkeypatch, step):
    def crash(*args):
        raise SystemExit

    written = 100
    with closing(Tape(path)) as tape, monkeypatch.context() as patch:
        patch.setattr(Path, step, crash)
        for written in range(100, 150):
            try:
                tape.write("round", number=written)
            except SystemExit:
                break
    assert written < 149
    append(path, range(written, 150))
    assert numbers(path) == list(range(150))


def test_damaged_part_is_reported(path):
    part = min((path.parent / "tape").iterdir())
    part.write_bytes(part.read_bytes()[:-20])
    with pytest.raises(DiLoCoError, match=r"is damaged.*or delete it"):
        read_tape(path)
    append(path, [100])
