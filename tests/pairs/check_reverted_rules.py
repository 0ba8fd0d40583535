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
        "protocol/syncer/membership/standings.py",
        "member.kept_up_to = _RETRIAL_SLOWDOWN * member.link_seconds_per_byte",
        "pass",
    ),
    "test_small_batch_beside_the_syncer_does_not_displace_a_large_one": (
        "protocol/syncer/membership/standings.py",
        "return has_tokens and has_steps",
        "return True",
    ),
    "test_slow_machine_returns_the_examples_that_it_would_train_too_late": (
        "data/leases/pacing.py",
        "return tuple(held)",
        "return ()",
    ),
}

# These delay both runs of a pair alike, so only the pins can notice them.
SLOWDOWNS = {
    "every step takes 30 % longer": (
        "tools/simulate/virtual_learner.py",
        "self.speed.vary(seconds, self._step_jitter)",
        "self.speed.vary(1.3 * seconds, self._step_jitter)",
    ),
    "every run waits out finish_wait_seconds": (
        "protocol/syncer/waits.py",
        "if not needed and not self._ending.expects_checkpoints:",
        "if True:",
    ),
}


@pytest.mark.parametrize("test", REVERTS)
def test_job_is_later_without_the_rule(tmp_path, test):
    assert "later: the job took" in failure_of(f"test_pairs.py::{test}", tmp_path, *REVERTS[test])


@pytest.mark.parametrize("slowdown", SLOWDOWNS)
def test_pins_notice_the_slowdown(tmp_path, slowdown):
    assert "drift: seconds" in failure_of("test_pins.py", tmp_path, *SLOWDOWNS[slowdown])


def failure_of(tests, tmp_path, source, old, new):
    """Run tests on an edited copy of the source until one fails, and return their output."""
    package = shutil.copytree(HERE.parents[1] / "src" / "hf_diloco", tmp_path / "hf_diloco")
    text = (package / source).read_text()
    assert text.count(old) == 1, "the source has changed: update this case"
    (package / source).write_text(text.replace(old, new))
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "-x", HERE / tests]
    result = subprocess.run(command, env=os.environ | {"PYTHONPATH": str(tmp_path)}, capture_output=True, text=True)
    assert result.returncode == pytest.ExitCode.TESTS_FAILED, result.stdout + result.stderr
    return result.stdout
