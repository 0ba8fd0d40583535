"""Tests for the `hf-diloco simulate` command."""

import csv
import json

import pytest

pytestmark = pytest.mark.fast

SMALL = ("--days", 1, "--num-chips", "64,128", "--num-learners", 2)


def test_results_table_has_a_row_per_configuration(hf_diloco, tmp_path):
    code, out, _ = hf_diloco(
        "simulate", *SMALL, "--methods", "data-parallel,decoupled DiLoCo", "--plot", tmp_path / "plot.html"
    )
    assert code == 0
    assert [words[:2] for words in map(str.split, out.splitlines()) if words and words[0].isdigit()] == [
        ["64", "data-parallel"], ["64", "decoupled"], ["128", "data-parallel"], ["128", "decoupled"],
    ]  # fmt: skip
    assert "±" in out
    assert "data-parallel" in (tmp_path / "plot.html").read_text()


def test_results_can_be_printed_as_json(hf_diloco):
    lines = hf_diloco("simulate", *SMALL, "--json")[1].splitlines()
    rows = list(csv.DictReader(hf_diloco("simulate", *SMALL, "--csv")[1].splitlines()))
    assert [str(json.loads(line)["goodput_percent"]) for line in lines] == [row["goodput_percent"] for row in rows]
    assert len(rows) == 10


def test_report_accepts_a_simulated_tape(hf_diloco, tmp_path):
    cluster = ("--num-chips", 32, "--num-learners", 2, "--chip-hours-between-failures", 2)
    run = ("--total-steps", 40, "--num-fragments", 2, "--sync-every", 4, "--tape", tmp_path / "run")
    code, _, said = hf_diloco("simulate", "--days", 0.1, *cluster, *run)
    assert code == 0
    assert "of the tokens trained are merged" in said
    assert hf_diloco("report", tmp_path / "run")[0] == 0


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (("--num-learners", 3000), "2048 slices"),
        (("--num-chips", "1.5"), "a whole number, not '1.5'"),
        (("--elastic", "perhaps"), "true or false"),
        (("--days", 0.01, "--num-learners", "1,2", "--tape", "no-such-run"), "one cluster"),
        (("--min-quorum", 2), "no effect without --tape"),
        (("--methods", "hope"), "Unknown method 'hope'"),
        (("--methods", "data-parallel", "--tape", "no-such-run"), "--tape requires decoupled DiLoCo"),
        (("--line-gbits", 1), "Also pass --num-sites"),
        (("--bandwidth-gbps", 1), "Also pass --num-sites"),
        (("--json", "--csv"), "not both"),
        (("--plot", "no-such-directory/plot.html"), "in an existing directory"),
        (("--chip-hours-between-failures", 0.001), "means a failure every 0.00022 s"),
    ],
)
def test_invalid_arguments_are_usage_errors(hf_diloco, words, said):
    code, _, error = hf_diloco("simulate", *words)
    assert (code, said in error) == (2, True), error
