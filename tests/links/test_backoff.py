"""Tests how long a learner waits between its attempts to reach a syncer that is away."""

from unittest.mock import Mock

import pytest
from links_world import TOKEN

from hf_diloco.links.learner_end import NetworkLearnerLink
from hf_diloco.links.transports import Ending

pytestmark = pytest.mark.fast


def test_learner_tries_again_within_five_seconds_however_long_the_outage_is():
    link = NetworkLearnerLink("127.0.0.1", 1, TOKEN, 0, "a", transport="direct")
    link._closed = Mock(is_set=lambda: False, wait=Mock(side_effect=[False] * 99 + [True]))
    dialer = Mock(run=Mock(return_value=Ending("the syncer is away")))
    link._stay_connected(lambda _: dialer)
    waits = [call.args[0] for call in link._closed.wait.call_args_list]
    assert len(waits) == dialer.run.call_count == 100
    assert waits[0] <= 0.1
    assert 2.5 <= waits[-1] <= max(waits) <= 5
