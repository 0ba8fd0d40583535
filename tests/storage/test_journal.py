"""Tests that a run recovers its published parameters after a disk failure and reports any lost merges."""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from made_up_run import FRAGMENT_PARAMETERS, NUM_FRAGMENTS, MadeUpRun
from test_tape import FullDisk

from hf_diloco.errors import DiLoCoWarning
from hf_diloco.protocol.step_scale import StepScale
from hf_diloco.storage.files import NotWrittenError, lacks_room
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.saved_run import save_run

pytestmark = pytest.mark.fast

MakeRun = Callable[..., MadeUpRun]
MERGE_BYTES = 2 * FRAGMENT_PARAMETERS  # bf16


@pytest.mark.parametrize("wire_format", ["fp32", "bf16", "int8", "int4", "int2"])
def test_last_published_values_are_recovered(make_run: MakeRun, wire_format: str) -> None:
    run = make_run(wire_format=wire_format)
    run.save()
    run.merge(8)
    run.save()
    run.merge(7)
    state, merged, lost = run.successor()
    assert (merged, lost) == (7, 0)
    assert state.versions == run.state.versions
    assert all(torch.equal(value, published) for value, published in zip(state.values, state.published, strict=True))


def test_recovery_handles_merges_already_in_checkpoint(make_run: MakeRun) -> None:
    """Merges continue while a checkpoint is written, so the checkpoint can include merges from the journal."""
    run = make_run()
    run.save()
    facts = run.facts()
    run.merge(7)
    save_run(run.directory.checkpoints, run.run_spec, run.state, run.initial_model, facts)
    run.merge(4)
    state, merged, lost = run.successor()
    assert (merged, lost) == (11, 0), "all of them are new to its accounts"
    assert state.versions == run.state.versions


@pytest.mark.parametrize("kept", [0, 1, 100, 256, 700, 1000, 2047])
@pytest.mark.parametrize("damage", ["cut", "zeros"])
def test_truncated_journal_loses_only_last_entries(make_run: MakeRun, kept: int, damage: str) -> None:
    """Simulate a power failure, which can leave the end of the file zeroed or missing."""
    run = make_run()
    run.save()
    run.merge(8)
    (path,) = run.directory.journal.iterdir()
    content = path.read_bytes()
    assert len(content) == 8 * MERGE_BYTES
    path.write_bytes(content[:kept] + (bytes(len(content) - kept) if damage == "zeros" else b""))
    state, merged, lost = run.successor()
    assert merged == kept // MERGE_BYTES
    assert lost == 8 - merged
    assert max(version.outer_step for version in state.versions) == merged


def test_entry_with_an_invalid_scale_is_lost_like_any_damaged_one(make_run: MakeRun) -> None:
    run = make_run(wire_format="int8")
    run.save()
    run.merge(8)
    (path,) = run.directory.journal.iterdir()
    path.write_bytes(path.read_bytes()[:-130] + b"\xff" * 130)
    state, merged, lost = run.successor()
    assert (merged, lost) == (7, 1)
    assert torch.equal(torch.cat(state.values), torch.cat(state.published))


def test_backup_of_active_run_can_be_recovered(make_run: MakeRun, tmp_path: Path) -> None:
    """The run continues while its files are copied, so each file is from a different point in time."""
    run = make_run()
    run.save()
    run.merge(5)
    for order in ("tape checkpoints journal", "journal tape checkpoints", "checkpoints journal tape"):
        copy = RunDirectory(tmp_path / order.replace(" ", "-"))
        before = run.step
        for name in order.split():
            source, target = run.directory.path / name, copy.path / name
            if name == "tape":
                shutil.copy(run.directory.tape, copy.tape)
            else:
                shutil.copytree(source, target, dirs_exist_ok=True)
            run.merge(4)
            run.save()
            run.merge(3)
        state, _, _ = run.successor(copy)
        assert max(version.outer_step for version in state.versions) >= before


def test_no_merges_are_lost_if_latest_checkpoint_is_corrupt(make_run: MakeRun) -> None:
    run = make_run()
    run.save()
    for _ in range(4):
        run.merge(4)
        run.save()
    run.merge(4)
    kept = sorted(path.name for path in run.directory.journal.iterdir())
    assert kept == ["step-00000008", "step-00000012", "step-00000016"]  # the first is for learners that are behind
    (run.directory.checkpoints / "step-00000016" / "fragment-0001.safetensors").write_bytes(b"junk")
    with pytest.warns(DiLoCoWarning, match=r"fragment-0001\.safetensors is broken"):
        state, merged, lost = run.successor()
    assert (merged, lost) == (8, 0)
    assert state.versions == run.state.versions


def test_journal_continues_after_a_failed_write(make_run: MakeRun) -> None:
    run = make_run()
    run.save()
    run.merge(2)
    (path,) = run.directory.journal.iterdir()
    size = path.stat().st_size
    with FullDisk(100_000), pytest.raises(NotWrittenError, match="File too large") as failure:
        run.journal.append(torch.zeros(200_000, dtype=torch.uint8))
    assert lacks_room(failure.value)
    assert path.stat().st_size == size, "others may need the room"
    run.merge(2)
    assert run.successor()[1:] == (4, 0)


def test_small_journal_triggers_no_checkpoint(make_run: MakeRun) -> None:
    run = make_run(checkpoint_every_seconds=1000.0)
    run.save()
    run.merge(5 * NUM_FRAGMENTS)
    assert not run.saver.is_due(0.0, StepScale())


@pytest.mark.parametrize(
    ("settings", "free_per_parameter", "num_intervals"),
    [({}, 56, 12), ({}, 55, 4), ({"checkpoint_every_seconds": 1000.0}, 56, 4)],
)
def test_large_journal_triggers_a_checkpoint(make_run, monkeypatch, settings, free_per_parameter, num_intervals):
    free_bytes = free_per_parameter * NUM_FRAGMENTS * FRAGMENT_PARAMETERS
    monkeypatch.setattr("hf_diloco.storage.saver.free_bytes", lambda _: free_bytes)
    monkeypatch.setattr("hf_diloco.storage.checkpoint_schedule._MIN_JOURNAL_BYTES", 0)
    run = make_run(**settings)
    run.save()
    run.merge(4 * NUM_FRAGMENTS)
    assert not run.saver.is_due(0.0, StepScale(), shards_have_room=False)
    for _ in range((num_intervals - 4) * NUM_FRAGMENTS):
        run.merge(1)
        assert run.saver.is_due(0.0, StepScale(), shards_have_room=False)
    assert not run.saver.is_due(0.0, StepScale())
    run.merge(1)
    assert run.saver.is_due(0.0, StepScale())
    run.save()
    assert not run.saver.is_due(0.0, StepScale())
