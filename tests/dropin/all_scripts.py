"""Tests all unmodified training scripts, which is too slow for CI. Run it with `make test-extra SUITE=scripts`."""

import itertools

import pytest
from support.job_environments import EXPORTS
from unedited import OUTPUTS, check_survives_a_kill

pytestmark = [pytest.mark.distributed, pytest.mark.long, pytest.mark.alone]


@pytest.mark.parametrize(("kind", "job"), list(zip(OUTPUTS, itertools.cycle(EXPORTS))))
def test_script_recovers_from_killed_learner(kind, job, tmp_path, hub_environment):
    check_survives_a_kill(kind, tmp_path, hub_environment, job)
