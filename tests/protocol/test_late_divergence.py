"""Tests a diverged learner that receives other merges while its own update is in transit."""

import pytest

from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.learner.local_fragment import LocalFragment, PendingUpdate, SentUpdate

pytestmark = pytest.mark.fast


@pytest.mark.parametrize("stage", ["unread", "encoding", "sent"])
def test_model_moves_with_its_anchor_once_their_distance_is_read(stage):
    version = ms.Version(1, 12)
    update = ms.Update(
        round=ms.RoundId(1, 3),
        fragment_index=0,
        update_id="a/1.3",
        steps=11,
        tokens=11,
        anchor=version,
        wire_format="int8",
        held_seconds=0.0,
        diverged_at=1,
    )
    fragment = LocalFragment(0, anchor=0.0, version=version, diverged_at=1)
    fragment.shipped = SentUpdate(update) if stage == "sent" else None
    ask = ms.Ask(round=update.round, fragment_index=0, version=version)
    fragment.cut = PendingUpdate(ask, 0.0, 0.0, version, diverged_at=1) if stage == "encoding" else None
    other = ms.Publication(
        fragment_index=0, version=ms.Version(1, 25), base=version, merged_updates=(), closed_round=None
    )
    fragment.publish(other, learner_id=1)
    assert fragment.keeps_local(14, 24) == (stage == "unread")
    fragment.record_arrival(14, keeps_local=stage == "unread")
    assert fragment.diverged_at == 1
