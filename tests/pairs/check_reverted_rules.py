"""Checks that the pairs of CI fail when a rule is removed. Run it with `make test-extra SUITE=reverts`."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

HERE = Path(__file__).parent

# By the test that must fail, a source file, the text of the rule and its replacement.
REVERTS = {
    "test_weak_machine_beside_the_syncer_does_not_displace_a_strong_one": (
        "protocol/syncer/standings.py",
        "member.kept_up_to = _RETRIAL_SLOWDOWN * member.link_seconds_per_byte",
        "pass",
    ),
    "test_small_batch_beside_the_syncer_does_not_displace_a_large_one": (
        "protocol/syncer/standings.py",
        "return has_tokens and has_steps",
        "return True",
    ),
    "test_slow_machine_returns_the_examples_that_it_would_train_too_late": (
        "data/leases/pacing.py",
        "return tuple(held)",
        "return ()",
    ),
}


@pytest.mark.parametrize("test", REVERTS)
def test_job_is_later_without_the_rule(tmp_path, test):
    source, old, new = REVERTS[test]
    package = shutil.copytree(HERE.parents[1] / "src" / "hf_diloco", tmp_path / "hf_diloco")
    text = (package / source).read_text()
    assert text.count(old) == 1, "the source has changed: update this case"
    (package / source).write_text(text.replace(old, new))
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", f"{HERE / 'test_pairs.py'}::{test}"]
    result = subprocess.run(command, env=os.environ | {"PYTHONPATH": str(tmp_path)}, capture_output=True, text=True)
    assert result.returncode == pytest.ExitCode.TESTS_FAILED, result.stdout + result.stderr
    assert "later: the job took" in result.stdout
