"""Tests for the chaos report, using event tapes that are short enough to check by hand."""

import copy
import io
import json
from typing import Any

import psutil
import pytest
from rich.console import Console
from support.tapes import merge_of, update

from hf_diloco.protocol.messages import Version
from hf_diloco.storage import events
from hf_diloco.syncer.status.accounting import Account
from hf_diloco.tools.chaos.faults import Fault
from hf_diloco.tools.chaos.injector import InjectedFault
from hf_diloco.tools.chaos.report import accounting_errors, build_report, comparison, merged_tokens, render
from hf_diloco.tools.chaos.resources import ResourceMonitor

pytestmark = pytest.mark.fast


def merge(seconds: float, index: int, *participants: tuple[int, str, int]) -> dict[str, Any]:
    event = merge_of(*(update(*one) for one in participants), fragment_index=index)
    return {**events.to_line(event), "seconds": seconds}


RESTORED = [events.RecoveredFragment(adopted=Version(1, 1 << 30))] * 2
# Two fragments. Learner 0 is process a. Learner 1 is killed as process b and restarts as c.
TAPE = [
    {"kind": "start", "seconds": 0.0, "time": 1000.0},
    {"kind": "layout", "seconds": 1.0, "num_fragments": 2},
    merge(2.0, 0, (0, "a/1.1", 20), (1, "b/1.1", 5)),
    merge(3.0, 1, (0, "a/1.2", 20)),
    {"kind": "leave", "seconds": 4.2, "learner_id": 1},
    merge(5.0, 0, (0, "a/1.3", 12)),
    {"kind": "start", "seconds": 7.0, "time": 1007.0},
    events.Recovered(seconds=7.0, incarnation=2, outer_step=3, fragments=RESTORED, merges_lost=0),
    merge(8.0, 1, (0, "a/2.1", 12), (1, "c/2.1", 7)),
    merge(9.5, 0, (1, "c/2.2", 7)),
]
ACCOUNTS = [
    Account(0, incarnation="a", has_ended=True, trained={"a": 32}, merged={"a": 32.0}),
    Account(1, incarnation="c", has_ended=True, trained={"b": 20, "c": 7}, merged={"b": 2.5, "c": 7.0}),
]


def test_report_matches_hand_computed_values():
    injected = [
        InjectedFault(Fault("kill", "learner", 1), 1004.0, 1004.0, hit=[psutil.Process()]),
        InjectedFault(Fault("slow", "learner", 0), 1004.5, 1004.6),
        InjectedFault(Fault("kill", "syncer", 0), 1006.0, 1006.0),
    ]
    report = build_report(TAPE, injected, ACCOUNTS, [0, 1])
    assert [list(fault.values())[:4] for fault in report["faults"]] == [
        ["kill:learner 1", 4.0, pytest.approx(0.2), pytest.approx(4.0)],
        ["slow:learner 0", 4.5, None, None],
        ["kill:syncer (not running)", 6.0, pytest.approx(1.0), pytest.approx(2.0)],
    ]
    assert report["seconds_between_merges"] == 3.0
    assert [(fault["kind"], fault["victim"], fault["missed"]) for fault in report["faults"]] == [
        ("kill", "learner 1", False),
        ("slow", "learner 0", False),
        ("kill", "syncer", True),
    ]
    assert report["gaps"] == {"count": 4, "median": 2.0, "p99": 3.0, "max": 3.0}
    assert report["tokens"] == {"trained": 59, "merged": 42, "lost": 17, "overwritten": 0, "voided": 0, "held": 0}
    assert report["problems"] == []
    file = io.StringIO()
    Console(file=file, width=100).print(render({**report, "goodput": 0.977}))
    assert "goodput: 97.7 %" in file.getvalue()
    assert "Every token is accounted for." in file.getvalue()


def report_with_restarts():
    """Build a report in which learner 1 is down at 4-7.5 s, the syncer is down at 6-7 s and learner 0 disconnects."""
    joins = [events.Join(seconds=1.0, learner_id=who, incarnation=name) for who, name in enumerate("ab")]
    back = [
        events.Join(seconds=7.5, learner_id=1, incarnation="c"),
        events.Begin(seconds=7.75, learner_ids=[1], outer_step=3),
    ]
    injected = [
        InjectedFault(Fault("kill", "learner", 1), 1004.0, 1004.0, hit=[psutil.Process()]),
        InjectedFault(Fault("cut", "learner", 0), 1005.5, 1007.75),
        InjectedFault(Fault("kill", "syncer", 0), 1006.0, 1006.0, hit=[psutil.Process()]),
    ]
    return build_report([*TAPE[:2], *joins, *TAPE[2:8], *back, *TAPE[8:]], injected, ACCOUNTS, [0, 1], 60.0)


def test_report_measures_downtime():
    report = report_with_restarts()
    phases = {"detect": pytest.approx(0.2), "start": 3.5, "fetch": 0.25, "first_merge": 0.25, "total": 4.0}
    assert report["rejoins"] == [{"learner_id": 1, **phases, "link": None, "load": None}]
    assert report["rejoin"]["total"] == {"count": 1, "median": 4.0, "p99": 4.0, "max": 4.0}
    assert report["share_left_by_faults"] == pytest.approx(1 - 3.5 / (2 * 7.5))
    assert (report["syncer_down_seconds"], report["first_merge_after_syncer"]) == (1.0, [1.0])
    assert report["nobody_seconds"] == 2.0
    assert {name: (row["faults"], row["count"]) for name, row in report["detection"].items()} == {
        "cut:learner": (1, 0),
        "kill:learner": (1, 1),
    }
    unmerged = [(row["incarnation"], row["unmerged"], row["finished"]) for row in report["accounts"]]
    assert unmerged == [("a", 0, True), ("b", 17.5, False), ("c", 0, True)]


def test_tokens_of_rolled_back_merges_are_reported():
    rolled_back = events.Recovered(
        incarnation=2, outer_step=0, fragments=[events.RecoveredFragment(adopted=Version(0, 0))] * 2
    )
    assert build_report([*TAPE[:3], rolled_back], [], ACCOUNTS, [0, 1])["tokens"]["voided"] == (20 + 5) / 2


def test_report_keys_are_backward_compatible():
    """Check that the report has the same keys as in release b697e99, ignoring the keys that the CLI adds."""
    report = report_with_restarts() | ResourceMonitor(dict).report() | {"eval_loss": None}
    report = json.loads(json.dumps(report | comparison(report, report), allow_nan=False))
    statistics = "count median p99 max"
    phases = "detect start link fetch load first_merge total"
    for found, keys in [
        (report, "seconds faults tokens accounts merged_in_window share_left_by_faults gaps first_merge_after_syncer"),
        (report, "syncer_down_seconds nobody_seconds detection rejoins rejoin eval_loss cpu_share grown left calm"),
        (report, "goodput goodput_of_what_faults_leave problems"),
        (report["faults"][0], "kind victim at_seconds seconds detail missed"),
        (report["tokens"], "trained merged lost overwritten voided held"),
        (report["accounts"][0], "learner_id incarnation trained merged overwritten voided unmerged finished"),
        (report["gaps"], statistics),
        (report["detection"]["kill:learner"], f"faults {statistics}"),
        (report["rejoins"][0], f"learner_id {phases}"),
        (report["rejoin"], phases),
        (report["rejoin"]["link"], statistics),
        (report["calm"], "seconds merged_in_window merged gaps eval_loss cpu_share"),
    ]:
        assert set(keys.split()) <= found.keys()


def test_shard_recovery_time_ignores_other_shards():
    restored = events.ShardRestored(seconds=4.5, shard_index=1, checkpoint=[(1, (1, 0))])
    injected = [InjectedFault(Fault("kill", "shard", 0), 1004.0, 1004.0, hit=[psutil.Process()])]
    (fault,) = build_report([*TAPE[:5], restored, *TAPE[5:]], injected, ACCOUNTS, [0, 1])["faults"]
    assert (fault["noticed_after"], fault["merged_again_after"]) == (0.5, 4.0)


def test_merged_tokens_are_averaged_over_fragments():
    assert merged_tokens(TAPE, 3.0) == (25 + 20 + 12) / 2


def tampered(number: int, **changes: Any) -> list[dict[str, Any]]:
    tape = copy.deepcopy(TAPE)
    tape[number]["participants"][0].update(changes)
    return tape


@pytest.mark.parametrize(
    ("tape", "problem"),
    [
        (tampered(5, tokens=13), "learner 0 trained 32 tokens; merged per fragment: 33, 32"),
        (TAPE[:5] + TAPE[6:], "learner 0 trained 32 tokens; merged per fragment: 20, 32"),
        (
            [*TAPE, merge(10.0, 1, (1, "b/1.2", 9))],
            "process b of learner 1 trained 20 tokens, and 2 count as merged; merged per fragment: 5, 9",
        ),
        ([*TAPE, TAPE[9]], "update c/2.2 of fragment 0 was merged twice"),
        (
            [*TAPE, events.Recovered(seconds=11.0, incarnation=2, outer_step=3, fragments=[], merges_lost=3)],
            "3 merges were lost in a syncer restart",
        ),
    ],
)
def test_accounting_errors_are_detected(tape: list[dict[str, Any]], problem: str):
    assert problem in accounting_errors(tape, ACCOUNTS, [0, 1])


def test_lost_and_overwritten_tokens_are_not_errors():
    accounts = copy.deepcopy(ACCOUNTS)
    accounts[0].trained["a"] += 6
    assert len(accounting_errors(TAPE, accounts, [0, 1])) == 1
    assert accounting_errors(TAPE, accounts, [1]) == [], "learner 0 did not finish"
    accounts[0].overwritten["a"] = 6
    assert accounting_errors(TAPE, accounts, [0, 1]) == []
