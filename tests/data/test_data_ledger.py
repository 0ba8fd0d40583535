"""Tests for edge cases in tracking which examples were trained on, complementing the randomized fault tests."""

import pytest
from data_world import World, hello, sharded

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.data.leases.ledger import DataLedger
from hf_diloco.protocol.data_records import DataFault, DataSpec, StepData
from hf_diloco.protocol.messages import DataReport, DataRequest
from hf_diloco.protocol.syncer.membership.members import Member, Members

pytestmark = pytest.mark.fast


def test_coverage_omits_dataset_replaced_before_training():
    ledger = DataLedger(SyncerConfig())
    for dataset in ("broken", "fixed"):
        for learner_id in (0, 1):
            ledger.join(learner_id, f"{dataset}-{learner_id}", DataSpec(dataset, "random", 100, 4))
    assert [(one.dataset, one.learner_ids) for one in ledger.coverage()] == [("fixed", (0, 1))]


def test_rejected_steps_do_not_count_as_progress():
    ledger = DataLedger(SyncerConfig(num_fragments=1, sync_every=1))
    ledger.join(0, "a", DataSpec("data", "random", 100, 4))
    members = {0: Member(0, "a", [])}

    def progress_after(step):
        steps = (StepData(step, ((4 * step - 4, 4 * step),)),)
        request = DataRequest(number=step, first_record=step - 1, steps=steps, held=(), num_wanted=0)
        ledger.record(0, request)
        return ledger.lease(0, request, members, 0.0).progress

    assert progress_after(1) == 4
    ledger.rejected(0)
    assert [progress_after(2), progress_after(3)] == [0, 0]
    ledger.merged(0, "a", 0, at_step=3, num_steps=1)  # it started over before step 3
    assert progress_after(4) == 8


def test_data_of_a_hung_learner_is_leased_to_another():
    ledger = DataLedger(SyncerConfig())
    members = {who: Member(who, "a", []) for who in (0, 1)}
    for who in members:
        ledger.join(who, "a", DataSpec("data", "random", 100, 4))
    request = DataRequest(number=1, first_record=0, held=(), num_wanted=8)
    assert ledger.lease(0, request, members, 0.0).spans == ((0, 8),)
    ledger.revoke(0)
    assert ledger.lease(1, request, members, 0.0).spans == ((0, 8),)


def test_skipping_data_of_a_learner_that_joined_after_the_rollback_target():
    spec = DataSpec("data", "random", 100, 4)
    kept, later = (DataLedger(SyncerConfig(num_fragments=1)) for _ in range(2))
    later.join(1, "a", spec)
    later.record(1, DataRequest(number=1, first_record=0, steps=(StepData(1, ((0, 4),)),), held=(), num_wanted=0))
    later.merged(1, "a", 0, at_step=1, num_steps=1)
    kept.skip_until(later.state)
    kept.join(0, "b", spec)
    kept.record(0, DataRequest(number=1, first_record=0, steps=(StepData(1, ((4, 8),)),), held=(), num_wanted=0))
    kept.merged(0, "b", 0, at_step=1, num_steps=1)
    assert list(kept.state.datasets["data"].trained) == [(0, 8)]
    assert kept.coverage()[0].num_skipped == 4


def record_step(ledger, step, spans, *, held=()):
    steps = (StepData(step, spans),)
    ledger.record(0, DataReport(first_record=step - 1, steps=steps, held=held))


def test_update_that_is_merged_after_its_process_was_replaced_counts():
    spec = DataSpec("data", "random", 100, 4)
    ledger = DataLedger(SyncerConfig(num_fragments=1))
    ledger.join(0, "old", spec)
    record_step(ledger, 1, ((0, 4),))
    record_step(ledger, 2, ((4, 8),))
    ledger.join(0, "new", spec)
    ledger.merged(0, "old", 0, at_step=1, num_steps=1)
    assert list(ledger.state.datasets["data"].trained) == [(0, 4)]


def test_records_after_a_gap_are_replayed_on_a_checkpoint_from_after_the_join():
    config = SyncerConfig(num_fragments=1)
    saved = DataLedger(config)
    saved.join(0, "a", DataSpec("data", "random", 100, 4))
    ledger = DataLedger(config, saved.state)
    record_step(ledger, 4, ((12, 16),), held=None)  # a restore has lost the first three
    ledger.merged(0, "a", 0, at_step=4, num_steps=1)
    assert list(ledger.state.datasets["data"].trained) == [(12, 16)]


def test_last_suspects_are_tried_in_turn_and_only_after_the_other_steps_are_merged():
    ledger = DataLedger(SyncerConfig(num_fragments=1))
    ledger.join(0, "a", DataSpec("data", "random", 4, 1, num_epochs=1))
    quarantine = ledger.state.datasets["data"].quarantine
    for position in (1, 2, 3, 1):
        quarantine.blame(DataFault("lost", ((position, position + 1),)), 0, 0, is_healthy=False)
    record_step(ledger, 1, ((0, 1),))
    request, members = DataRequest(number=1, first_record=1, held=(), num_wanted=1), {0: Member(0, "a", [])}
    assert ledger.lease(0, request, members, 0.0).spans == ()
    ledger.merged(0, "a", 0, at_step=1, num_steps=1)
    assert ledger.lease(0, request, members, 0.0).spans == ((2, 3),)


def two_readers_with_two_examples_left():
    """Return a ledger in which learner 0 has trained all but two examples, and a function that requests those."""
    ledger = DataLedger(SyncerConfig(num_fragments=1))
    members = {learner_id: Member(learner_id, "a", []) for learner_id in (0, 1)}
    for learner_id in members:
        ledger.join(learner_id, "a", DataSpec("data", "random", 4, 2, num_epochs=1))
    record_step(ledger, 1, ((0, 2),))
    ledger.merged(0, "a", 0, at_step=1, num_steps=1)
    request = DataRequest(number=1, first_record=1, held=(), num_wanted=2, is_waiting=True)
    return ledger, lambda learner_id, **limit: ledger.lease(learner_id, request, members, 0.0, **limit).spans


def test_learner_that_would_deliver_late_leaves_the_last_examples_to_the_others():
    _, lease = two_readers_with_two_examples_left()
    assert lease(1, max_steps=0) == ()
    assert lease(0) == ((2, 4),)


@pytest.mark.parametrize("obstacle", ["they are suspect", "it failed on them twice", "it is held back too"])
def test_learner_that_would_deliver_late_gets_the_examples_that_the_other_does_not(obstacle):
    ledger, lease = two_readers_with_two_examples_left()
    if obstacle == "they are suspect":
        fault = DataFault("load", ((2, 4),), batch_size=2)
        ledger.state.datasets["data"].quarantine.blame(fault, 0, 0, is_healthy=True)
    elif obstacle == "it failed on them twice":
        ledger.state.readers[0].failed_twice.add([(2, 4)])
    assert lease(0, max_steps=0 if obstacle == "it is held back too" else 100) == ()
    assert lease(1, max_steps=0) == ((2, 4),)


@pytest.mark.parametrize(("waiting_step_seconds", "patience_seconds"), [(10, 480), (100, 1000), (900, 1600)])
def test_faster_learner_takes_over_sooner_from_one_that_pauses(waiting_step_seconds, patience_seconds):
    ledger = DataLedger(SyncerConfig(num_fragments=1))
    members = {}
    for learner_id, step_seconds in enumerate([160, waiting_step_seconds]):
        members[learner_id] = Member(learner_id, "a", [], steps=1, step_seconds=step_seconds)
        ledger.join(learner_id, "a", DataSpec("data", "random", 2, 2, num_epochs=1))
    request = DataRequest(number=1, first_record=0, held=(), num_wanted=2, is_waiting=True)
    assert ledger.lease(0, request, members, 0.0).spans == ((0, 2),)
    assert ledger.lease(1, request, members, patience_seconds - 1).spans == ()
    assert ledger.lease(1, request, members, patience_seconds).spans == ((0, 2),)


def test_replacements_mix_as_many_files_as_the_first_machine_and_leave_no_state():
    spec = sharded("abcdefghijklmnop")
    data = World(spec, total_steps=100).data
    for learner_id in range(20):
        assert data.join(learner_id, hello("a", spec), has_started=True).num_open_shards == 8
        data.revoke(learner_id)
        data.retire(learner_id - 3)
    assert list(data.state.readers) == [17, 18, 19]
    assert str(data.coverage()[0]).endswith("18, 19 and 4 more")


def test_lease_of_a_lost_machine_does_not_lower_the_progress_after_a_restart():
    config, spec = SyncerConfig(num_fragments=1), DataSpec("data", "random", 16, 4, num_epochs=1)
    saved = DataLedger(config)
    saved.join(1, "a", spec)
    saved.record(1, DataReport(first_record=0, held=((0, 4),)))
    saved.revoke(1)
    saved.join(0, "a", spec)
    record_step(saved, 1, ((0, 4),))
    saved.merged(0, "a", 0, at_step=1, num_steps=1)
    ledger = DataLedger(config, saved.state)
    ledger.on_restart()
    assert ledger.read(Members(config), 0.0).share == 0.25
