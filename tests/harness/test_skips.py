"""CI fails on any skipped test that is not listed in skips.py."""

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.distributed

TESTS = """
import pytest
from support import skips
skips.ALLOWED_SKIPS["test_functions.py::test_listed"] = "an example"
def test_listed(): pytest.skip("listed")
def test_call(): pytest.skip("no tool")
@pytest.mark.skipif(True, reason="no root")
def test_marker(): pass
@pytest.mark.xfail
def test_expected_failure(): assert False
"""


@pytest.mark.parametrize(("value", "summary"), [("", "4 skipped, 1 xfailed"), ("1", "2 failed, 1 skipped, 2 errors")])
def test_unlisted_skips_fail_only_in_ci(tmp_path, value, summary):
    (tmp_path / "test_functions.py").write_text(TESTS)
    (tmp_path / "test_module.py").write_text("import pytest; pytest.importorskip('no_such_module')")
    result = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "support.skips", "--continue-on-collection-errors"],
        cwd=tmp_path,
        env={**os.environ, "TESTS_FAIL_ON_SKIP": value, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
    )
    assert f"= {summary} in " in result.stdout
    assert result.returncode == bool(value)
