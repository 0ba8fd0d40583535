"""Follows the quickstart's run on one machine, with less data and no kill. check_tutorials.py has the other parts."""

import pytest
from documented import ROOT, assert_same_weights, first_block, first_command, run

pytestmark = [pytest.mark.examples, pytest.mark.long]

QUICKSTART = "docs/quickstart.md"


def test_quickstart_trains_a_classifier(tmp_path, monkeypatch, hub_environment):
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    run(first_command(QUICKSTART, "hf-diloco launch") + " --num_examples 800", tmp_path, hub_environment)
    monkeypatch.chdir(tmp_path)
    names = {}
    exec(first_block(QUICKSTART, "pipeline("), names)
    assert [prediction["label"] for prediction in names["predictions"]] == ["code", "comment"]
    assert_same_weights(tmp_path / "runs/classifier", tmp_path / "runs/quickstart/model")
