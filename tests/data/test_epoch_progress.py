"""Tests for the learning rate schedule of a run by epochs when datasets come and go, or work is lost."""

import pytest
from support.run_positions import by_epochs

from hf_diloco import SyncerConfig
from hf_diloco.data.leases.epoch_progress import EpochProgress
from hf_diloco.data.leases.ledger import DataLedger
from hf_diloco.protocol.data_records import DataSpec, StepData
from hf_diloco.protocol.messages import DataReport
from hf_diloco.protocol.schedule import Schedule
from hf_diloco.protocol.syncer.membership.members import Members

pytestmark = pytest.mark.fast


def test_schedule_is_continuous_when_a_site_joins_and_leaves():
    progress = EpochProgress()
    progress.spread(["a"], {"a": 100}, 100)
    progress.spread(["a", "b"], {"a": 30, "b": 90}, 190)
    assert progress.share({"a": 30, "b": 90}) == pytest.approx(0.7)
    assert progress.share({"a": 10, "b": 70}) == pytest.approx(0.8)
    progress.spread(["a"], {"a": 10, "b": 70}, 190)
    assert progress.share({"a": 10, "b": 70}) == pytest.approx(0.8)
    assert progress.share({"a": 0, "b": 70}) == 1


@pytest.mark.conformance
@pytest.mark.parametrize(("step", "expected"), [(730, 760), (400, 400)])
def test_schedule_goes_back_only_after_a_large_loss(step, expected):
    spec = DataSpec("data", "random", 6400, 8, num_epochs=1)
    position = by_epochs(Schedule(), spec, num_read=760 * 8)
    position.num_read = step * 8
    assert position.follow_data(0) == expected
    assert position.schedule_step == expected


def test_discarded_steps_stop_counting_without_a_later_merge():
    ledger = DataLedger(SyncerConfig(num_fragments=1))
    ledger.join(0, "a", DataSpec("data", "random", 10, 1, num_epochs=1))
    steps = tuple(StepData(number + 1, ((number, number + 1),)) for number in range(8))
    ledger.record(0, DataReport(first_record=0, steps=steps))
    ledger.merged(0, "a", 0, at_step=2, num_steps=2)
    assert ledger.read(Members(SyncerConfig()), 0.0).share == pytest.approx(0.8)
    ledger.record(0, DataReport(first_record=8, settled_until=7))
    assert ledger.read(Members(SyncerConfig()), 0.0).share == pytest.approx(0.3)
