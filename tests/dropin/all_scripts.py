"""Tests for all unmodified training scripts. They are too slow for CI, so run them with `make test-scripts`."""

import pytest
from unedited import OUTPUTS, check_survives_a_kill

pytestmark = [pytest.mark.distributed, pytest.mark.long, pytest.mark.alone]


@pytest.mark.parametrize("kind", OUTPUTS)
def test_script_recovers_from_killed_learner(kind, tmp_path, hub_environment):
    check_survives_a_kill(kind, tmp_path, hub_environment)
