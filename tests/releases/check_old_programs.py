"""Runs the examples and the conformance tests of an earlier release, from the git history, on the current package.

Run it with `make test-extra SUITE=old-programs`. Add `TESTS_RELEASE=COMMIT` for another release than the last one.
Each old test must pass, or fail in the way that `intended_differences.py` states.
"""

import os
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree

import pytest
from intended_differences import DIFFERENCES
from support.stored_runs import RELEASES

pytestmark = [pytest.mark.examples, pytest.mark.long]

ROOT = Path(__file__).parents[2]
RELEASE = os.environ.get("TESTS_RELEASE", RELEASES[-1])[:7]


def git(*arguments):
    return subprocess.check_output(["git", *arguments], cwd=ROOT)


def old_files():
    """Return the release's tests of whole programs. Its other tests patch internal names, which may change."""
    names = git("ls-tree", "--name-only", RELEASE, "tests/examples/", "tests/conformance/").decode().splitlines()
    return [name for name in names if Path(name).match("test_*.py")]


@pytest.fixture(scope="module")
def checkout(tmp_path_factory):
    """Unpack the release's examples, manual and tests beside the current source."""
    path = tmp_path_factory.mktemp(RELEASE)
    subprocess.run(["tar", "x"], input=git("archive", RELEASE, ".", ":!src"), cwd=path, check=True)
    for name in ("src", ".venv"):
        (path / name).symlink_to(ROOT / name)
    return path


def run_old_tests(checkout, file, report):
    """Run the tests of one file, and return the message of each failure by the name of its test."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    environment["PYTHONPATH"] = str(ROOT / "src")
    command = [sys.executable, "-m", "pytest", "-q", "--tb=short", f"--junitxml={report}", file]
    # A moved name warns but keeps working, and the old tests would turn that warning into an error.
    command += ["-W", "default:hf_diloco:DeprecationWarning"]
    code = subprocess.run(command, cwd=checkout, env=environment).returncode
    assert code in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED), "the old tests could not be run"

    failures = {}
    for case in ElementTree.parse(report).iter("testcase"):
        for problem in (*case.iter("failure"), *case.iter("error")):
            failures[case.get("name")] = problem.get("message")
    return failures


# Each old test has its own timeout.
@pytest.mark.timeout(0)
@pytest.mark.parametrize("file", old_files())
def test_old_tests_fail_only_as_intended(checkout, tmp_path, file):
    failures = run_old_tests(checkout, file, tmp_path / "report.xml")
    intended = {one.test: one for one in DIFFERENCES if RELEASE in one.releases and one.file == file}
    assert failures.keys() == intended.keys()
    for test, difference in intended.items():
        assert difference.message in failures[test], f"{test} fails, but not for this reason: {difference.corrects}"
