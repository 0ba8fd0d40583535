"""Tests for generating fault schedules and selecting fault kinds."""

import itertools
from collections import Counter

import pytest

from hf_diloco.errors import ConfigError
from hf_diloco.tools.chaos.faults import KINDS, Fault, choose, fault_schedule

pytestmark = pytest.mark.fast


def long_schedule(seed: int = 1) -> list[Fault]:
    return fault_schedule(seed, seconds=100_000, every_seconds=20, num_learners=3)


def test_fault_schedule_is_reproducible_and_balanced():
    faults = long_schedule()
    assert faults == long_schedule()
    assert faults != long_schedule(2)
    counts = Counter((fault.kind, fault.target) for fault in faults)
    assert set(counts) == set(KINDS)
    assert max(counts.values()) - min(counts.values()) <= 1
    learners = Counter(fault.learner_id for fault in faults)
    assert set(learners) == {0, 1, 2}
    assert min(learners.values()) > 0.8 * max(learners.values())


def test_fault_times_follow_a_poisson_process():
    pauses = [later.at_seconds - earlier.at_seconds for earlier, later in itertools.pairwise(long_schedule())]
    mean = sum(pauses) / len(pauses)
    assert mean == pytest.approx(20, rel=0.1)
    assert sum(pause > mean for pause in pauses) / len(pauses) == pytest.approx(0.368, abs=0.05)  # 1/e


def test_pauses_and_disconnects_last_10_to_30_seconds():
    lasting = [fault.seconds for fault in long_schedule() if fault.kind in ("stop", "cut", "late", "one_way", "slow")]
    assert 10 <= min(lasting) < 12
    assert 28 < max(lasting) <= 30


def test_fault_kinds_can_be_selected_by_name():
    assert choose([]) == KINDS
    assert choose(["kill:gateway", "cut"]) == (("kill", "gateway"), ("cut", "learner"))
    assert set(choose(["kill"])) == {pair for pair in KINDS if pair[0] == "kill"}
    for word in ("flood", "cut:syncer", "syncer"):
        with pytest.raises(ConfigError, match=f"Unknown fault '{word}'. Choose from kill:learner, "):
            choose([word, "kill"])


def test_old_and_new_process_names_are_equivalent():
    aliases = choose(["kill:listener", "stop:rpc_client", "kill:rpc_server"])
    assert aliases == choose(["kill:door", "stop:courier", "kill:gateway"])
