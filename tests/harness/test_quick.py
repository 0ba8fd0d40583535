"""Tests the selection of `make test` and `make test-regression`."""

from pathlib import Path

import pytest
from support.quick import SAMPLE_RUNS, UNIT_TESTS_AMONG_THEM, WHOLE_RUNS, is_quick
from support.regression import KILLS_OVER_RPC, LEFT_OUT, SELECTED, is_regression

pytestmark = pytest.mark.fast


def test_every_listed_test_exists():
    for entry in WHOLE_RUNS + UNIT_TESTS_AMONG_THEM + SAMPLE_RUNS + SELECTED + LEFT_OUT:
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


def test_regression_tests_are_selected_by_file_or_function():
    assert is_regression("tests/recipes/test_recipes.py::test_new[case]", {"long"})
    assert is_regression(f"tests/{KILLS_OVER_RPC[0]}[case]", {"distributed"})
    assert not is_regression(f"tests/{KILLS_OVER_RPC[0]}_of_another_kind", {"distributed"})
    assert not is_regression(f"tests/{LEFT_OUT[0]}", {"long"})
    assert not is_regression("tests/recipes/test_recipes.py::test_new", {"long", "extended"})
