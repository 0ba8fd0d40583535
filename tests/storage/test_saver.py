"""Tests for checkpoint scheduling and for handling write failures."""

import pytest

pytestmark = pytest.mark.fast


def test_final_checkpoint_reuses_frozen_weights_from_previous_checkpoint(make_run):
    """With ``keep_checkpoints=1``, the previous checkpoint has just replaced the initial one."""
    one = make_run(keep_checkpoints=1, frozen_values=17 << 20)
    one.save(0)
    one.saver.begin(one.facts(50))
    assert one.saver.write_now(one.facts(100)).name == "step-00000100"
    assert one.on_disk() == ["step-00000100"]
