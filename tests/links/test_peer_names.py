"""Tests that the reserved link ids of syncer shards are shown to users as readable names."""

import pytest

from hf_diloco.protocol.shards import FIRST_SHARD_LINK_ID, peer_name, peer_role

pytestmark = pytest.mark.fast


@pytest.mark.parametrize(
    ("link_id", "role", "name"), [(3, "learner", "learner 3"), (FIRST_SHARD_LINK_ID + 1, "shard", "shard 1")]
)
def test_link_id_maps_to_role_and_name(link_id, role, name):
    assert (peer_role(link_id), peer_name(link_id)) == (role, name)
