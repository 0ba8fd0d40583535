"""Tests for recovering the history of a run from its event tape."""

from typing import Any

import pytest
from support.tapes import merge_of

from hf_diloco.storage import events
from hf_diloco.storage.saved_run import History

pytestmark = pytest.mark.fast


def round_line(outer_step: int, incarnation: int = 1) -> dict[str, Any]:
    return events.to_line(merge_of(version=(incarnation, outer_step)))


def history(*lines: dict[str, Any], known: tuple[int, ...] = (0, 1)) -> History:
    return History(set(known), set(), incarnation=1, started=True).read(lines)


def test_merges_lost_in_a_restart_are_ignored() -> None:
    read = history(
        round_line(8),
        round_line(12),
        {"kind": "start", "incarnation": 2},
        {"kind": "recovered", "incarnation": 2, "outer_step": 8, "fragments": [{"adopted": [1, 8]}]},
        round_line(13, incarnation=2),
    )
    assert [list(line.version) for line in read.merges] == [[1, 8], [2, 13]]
    assert read.incarnation == 2


def test_step_of_lost_merges_is_known_after_another_restart() -> None:
    recovered = {"kind": "recovered", "incarnation": 2, "outer_step": 8, "fragments": [], "lost_until": 12}
    assert history(recovered, {"kind": "start", "incarnation": 3}).lost_until == 12


def test_learner_is_removed_after_leaving_permanently() -> None:
    away = {"kind": "leave", "learner_id": 0, "for_good": False}
    gone = {"kind": "leave", "learner_id": 0, "for_good": True}
    assert history(away).known_learners == {0, 1}
    assert history(gone).known_learners == {1}
    assert history(gone, {"kind": "join", "learner_id": 7, "incarnation": "a"}).known_learners == {1, 7}


def test_run_ends_when_all_learners_have_left() -> None:
    gone = {"kind": "leave", "learner_id": 0, "for_good": True}
    assert not history(gone).ended
    assert history(gone, known=(0,)).ended
    assert not history(gone, {"kind": "join", "learner_id": 0, "incarnation": "a"}, known=(0,)).ended
    rollback = {
        "kind": "recovered",
        "incarnation": 2,
        "outer_step": 0,
        "fragments": [],
        "ancestry": ["a", [["rollback", "a", 0, 2]]],
    }
    went_back = history(gone, {"kind": "start", "incarnation": 2}, rollback, known=(0,))
    assert not went_back.ended


@pytest.mark.parametrize("stopped", [True, False])
def test_run_is_finished_unless_stopped_or_restarted(stopped: bool) -> None:
    finish = {"kind": "finish", "stopped": stopped}
    assert history(finish).finished == (not stopped)
    assert not history(finish, {"kind": "start", "incarnation": 2}).finished


@pytest.mark.parametrize(("final", "has_finish"), [(True, True), (True, False), (False, True)])
def test_run_stays_finished_if_syncer_dies_before_extending_it(final, has_finish):
    finish = events.Finish(merges=1, stopped=False)
    start = events.Start(time=0.0, incarnation=2, address="localhost:1", config={})
    history = History(set(), set(), incarnation=1, final=final).read([finish, start] if has_finish else [start])
    assert history.finished == (final and has_finish)
