"""Tests that the manual shows the stored results of benchmarks/network/worth.py."""

import importlib
import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.fast

ROOT = Path(__file__).parents[1]


def test_manual_shows_the_stored_results(monkeypatch):
    directory = ROOT / "benchmarks" / "network"
    monkeypatch.syspath_prepend(directory)
    worth = importlib.import_module("worth")
    monkeypatch.delattr(worth, "Learner")  # a missing result must fail instead of being computed
    results = worth.Results(directory / "worth_results.jsonl", "english", download_factor=5)
    page = (ROOT / "docs" / "tuning.md").read_text(encoding="utf-8")
    rows = re.findall(r"^(\| (\d+(?:, \d+)+) \| (\d) \|.*)", page, re.MULTILINE)
    assert len(rows) == len(worth.ROWS)
    for line, links, num_seeds in rows:
        seeds = range(1, int(num_seeds) + 1)
        assert worth.row(results, [*map(int, links.split(", "))], seeds) == line
