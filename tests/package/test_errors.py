"""Tests that configuration errors show settings as Python arguments or command-line flags."""

import pickle

import pytest

from hf_diloco.errors import ConfigError, Setting

pytestmark = pytest.mark.fast


def test_only_setting_names_are_replaced_with_flags():
    error = ConfigError(
        "In runs/min_quorum=2: ", Setting("min_quorum", 0), " is too low. Raise ", Setting("min_quorum")
    )
    for one in (error, pickle.loads(pickle.dumps(error))):
        assert str(one) == "In runs/min_quorum=2: min_quorum=0 is too low. Raise min_quorum"
        assert one.render({"min_quorum": "--quorum"}) == "In runs/min_quorum=2: --quorum 0 is too low. Raise --quorum"
