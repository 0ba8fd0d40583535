"""Tests for the events that a real run writes to its event tape."""

from collections import Counter
from pathlib import Path

import pytest
from in_process_world import World, train

from hf_diloco.storage.tape import read_tape

pytestmark = pytest.mark.fast

PAGE = Path(__file__).parent.parent.parent / "docs" / "internals.md"


def test_events_are_documented_and_sufficient_for_replay(tmp_path):
    world = World(tmp_path, num_fragments=3, sync_every=6, expected_learners=2)
    for learner_id in (0, 1):
        world.start(train, world, learner_id, steps=20)
    world.join()
    assert [learner.finished for learner in world.directory.load_status().learners] == [True, True]
    tape = read_tape(world.directory.tape)
    rounds = [line for line in tape if line["kind"] == "round"]
    page = PAGE.read_text()
    names = {name for line in [*tape, *(one for line in rounds for one in line["participants"])] for name in line}
    names |= {line["kind"] for line in tape}
    assert [name for name in names if f"`{name}`" not in page] == []

    merged = Counter()  # steps, by process and fragment
    for line in rounds:
        for one in line["participants"]:
            process = one["update_id"].partition("/")[0], line["fragment_index"]
            merged[process] += one["steps"]
            assert one["at_step"] == merged[process]
    assert set(merged.values()) == {20}
    applied = Counter(line["at_step"] for line in tape if line["kind"] == "applied" and line["learner_id"] == 0)
    assert applied[0] >= 3  # the initial values
    assert applied[20] >= 3  # the final ones
    assert max(applied) == 20
