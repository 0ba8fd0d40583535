"""Tests that the coordinator keeps what its shards report while it waits for a disk."""

from types import SimpleNamespace

import pytest
from tools.simulate import test_damping

from hf_diloco.protocol.shard_messages import UpdateArrived
from hf_diloco.syncer.shards.remote import ShardLost

pytestmark = pytest.mark.fast


@pytest.mark.parametrize(("lost_fragments", "handled_fragments"), [((), [0, 1]), ((1,), [0])])
def test_update_outlasts_a_pause_unless_its_shard_is_lost(lost_fragments, handled_fragments):
    syncer, handled = test_damping.Run(0.01, num_learners=1).syncer, []
    syncer._on_update = lambda arrived: handled.append(arrived.update.fragment_index)
    for index in (0, 1):
        update = SimpleNamespace(fragment_index=index)
        syncer.shards.reports.append(UpdateArrived(index, 0, "", update, num_bytes=1, norm=1.0, problem=None))
    syncer.shards.reports.append(ShardLost(lost_fragments))
    syncer._wait(lambda: True)
    assert handled == []
    syncer.poll()
    assert handled == handled_fragments
