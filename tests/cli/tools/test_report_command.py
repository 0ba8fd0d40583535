"""Tests for the `hf-diloco report` command."""

import json
import re
import sys

import pytest
from support.tapes import Fault, many_faults, write_run

pytestmark = pytest.mark.fast


def test_report_is_self_contained_and_shows_every_fault(hf_diloco, tmp_path):
    run = write_run(tmp_path / "run", 3, 100, [Fault(30, 1, steps_away=20, kills=True)])
    evil = '{"kind": "refusal", "seconds": 120, "learner_id": 7, "reason": "</script><img src=x>"}\n'
    with (run / "tape.jsonl").open("a") as tape:
        tape.write(evil + '{"kind": "round", "seco')  # the syncer is in the middle of a line
    code, out, _ = hf_diloco("report", run)
    assert (code, out) == (0, f"The report is in {run / 'report.html'}\n")
    page = (run / "report.html").read_text()
    assert "3 learners, 2 faults, one model" in page
    assert "<td>0:00:30</td><td>learner 1</td><td>died: it ended</td>" in page
    assert "was rejected: &lt;/script&gt;" in page
    assert "<img" not in page.rpartition("</script>")[2]
    assert not re.findall(r"<(?:script|link|img)[^>]*(?:src|href)=", page.rpartition("plotly.js v")[2][-200_000:])


def test_report_lists_injected_faults_missing_from_tape(hf_diloco, tmp_path):
    run = write_run(tmp_path / "run", 3, 100, [Fault(30, 1, steps_away=20, kills=True)])
    fault = {"kind": "fault", "time": 1.8e9 + 59.5, "learner_id": 2, "fault": "kill:gateway"}
    (run / "faults.jsonl").write_text(f"{json.dumps(fault)}\n")
    assert hf_diloco("report", run)[0] == 0
    page = (run / "report.html").read_text()
    assert "3 learners, 1 fault, one model" in page
    assert "<td>0:00:50</td><td>learner 2</td><td>injected fault: kill:rpc_server</td>" in page


@pytest.mark.long
def test_report_supports_300_learners(hf_diloco, tmp_path):
    run = write_run(tmp_path / "run", 300, 200, many_faults(300, 200))
    assert hf_diloco("report", run, "--out", tmp_path / "page.html")[0] == 0
    assert "300 learners, 8 faults" in (tmp_path / "page.html").read_text()
    assert not (run / "report.html").exists()


@pytest.mark.parametrize(
    ("tape", "code", "said"),
    [
        (None, 2, "is not a run directory"),
        ("", 1, "has no merges yet"),
        (
            '{"kind": "start", "seconds": 0, "time": 1}\n{"kind": "join", "seconds": 1, "worker": 0}\n',
            1,
            "invalid 'join' event: Object missing required field `learner_id`",
        ),
        ("not JSON\n", 1, "is damaged or is not an event tape"),
    ],
)
def test_unusable_tape_is_reported(hf_diloco, tmp_path, tape, code, said):
    if tape is not None:
        (tmp_path / "tape.jsonl").write_text(tape)
    found, _, error = hf_diloco("report", tmp_path)
    assert (found, said in error) == (code, True), error
    assert not (tmp_path / "report.html").exists()


def test_unwritable_output_path_is_reported(hf_diloco, tmp_path):
    code, _, error = hf_diloco("report", write_run(tmp_path / "run", 1, 10), "--out", tmp_path)
    assert code == 1
    assert "--out" in error


def test_missing_plotly_error_suggests_install_command(hf_diloco, tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "plotly", None)
    code, _, error = hf_diloco("report", tmp_path)
    assert code == 2
    assert "pip install 'hf-diloco[report]'" in error


def test_data_coverage_is_read_from_last_checkpoint(hf_diloco, tmp_path):
    run = write_run(tmp_path / "run", 2, 10)
    with (run / "tape.jsonl").open("a") as tape:
        for num_trained in (600, 1200):
            coverage = [{"dataset": "<b>", "learner_ids": [0, 1], "num_trained": num_trained, "num_repeated": 8}]
            coverage[0] |= {"num_skipped": 4, "num_skipped_files": 1}
            print(json.dumps({"kind": "checkpoint", "seconds": 30, "path": "", "coverage": coverage}), file=tape)
    assert hf_diloco("report", run)[0] == 0
    section = (run / "report.html").read_text().partition("<h2>Data coverage")[2]
    cells = re.findall("<td[^>]*>(.*?)</td>", section)
    assert cells == ["&lt;b&gt;", "0, 1", "examples", "unknown", "1,200", "8", "unknown", "4", "1"]
