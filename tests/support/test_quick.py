"""Tests the selection of `make test`."""

from pathlib import Path

import pytest

from support.quick import SAMPLE_RUNS, UNIT_TESTS_AMONG_THEM, WHOLE_RUNS, is_quick

pytestmark = pytest.mark.fast


def test_every_listed_test_exists():
    for entry in WHOLE_RUNS + UNIT_TESTS_AMONG_THEM + SAMPLE_RUNS:
        name, _, function = entry.partition("::")
        path = Path(__file__).parents[1] / name
        assert path.exists(), entry
        if function:
            assert f"def {function}(" in path.read_text(encoding="utf-8"), entry


def test_unit_tests_and_sample_runs_are_selected(request):
    assert request.node.get_closest_marker("quick")
    assert is_quick(f"tests/{SAMPLE_RUNS[0]}", {"distributed"})
    assert not is_quick("tests/whole/test_new.py::test_run", {"fast"})
    assert not is_quick("tests/core/test_new.py::test_run", {"distributed"})
    assert not is_quick("tests/core/test_new.py::test_run", {"fast", "long"})
