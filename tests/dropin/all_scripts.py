"""Tests all unmodified training scripts, which is too slow for CI. Run it with `make test-extra SUITE=scripts`."""

import pytest
from unedited import OUTPUTS, check_survives_a_kill

pytestmark = [pytest.mark.distributed, pytest.mark.long, pytest.mark.alone]


@pytest.mark.parametrize("kind", OUTPUTS)
def test_script_recovers_from_killed_learner(kind, tmp_path, hub_environment):
    check_survives_a_kill(kind, tmp_path, hub_environment)
