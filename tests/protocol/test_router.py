"""Tests for routing a learner's messages to and from the coordinator and the syncer shards."""

import pytest

from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.shards import COORDINATOR, Router

pytestmark = pytest.mark.fast

PUBLICATION = ms.Publication(
    fragment_index=1, version=ms.Version(1, 4), base=None, merged_updates=(), closed_round=ms.RoundId(1, 7)
)


@pytest.fixture
def router():
    router = Router()
    router.on_routes(ms.ShardRoutes(session="first", endpoints=()))
    assert router.on_up(1) == {1: ms.Attach(session="first")}
    assert router.accepts(1, ms.Attached(session="first", fragment_indices=(1,)))
    return router


def test_messages_from_old_sessions_are_dropped(router):
    router.on_down(COORDINATOR)
    assert not router.accepts(1, PUBLICATION)
    assert router.on_routes(ms.ShardRoutes(session="second", endpoints=())) == {1: ms.Attach(session="second")}
    assert not router.accepts(1, ms.Attached(session="first", fragment_indices=(1,)))
    assert not router.accepts(1, PUBLICATION)
    assert router.accepts(1, ms.Attached(session="second", fragment_indices=(1,)))
    assert router.accepts(1, PUBLICATION)


def test_request_for_already_merged_round_is_dropped(router):
    assert router.accepts(1, PUBLICATION)
    assert not router.accepts(COORDINATOR, ms.Ask(round=ms.RoundId(1, 7), fragment_index=1))
    assert router.accepts(COORDINATOR, ms.Ask(round=ms.RoundId(1, 8), fragment_index=1))
    assert router.accepts(COORDINATOR, ms.Ask(round=ms.RoundId(1, 6), fragment_index=0))
