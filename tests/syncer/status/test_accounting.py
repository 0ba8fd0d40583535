"""Tests for token accounting across learner restarts."""

import json

import pytest
from support.tapes import merge_of, update

from hf_diloco import SyncerConfig
from hf_diloco.launcher.outcome import RunResult, caveats, progress_lines
from hf_diloco.protocol.messages import Hello, Progress, Version
from hf_diloco.storage.events import Participant
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.storage.saved_run import Facts, History
from hf_diloco.syncer.status.accounting import Account, Ledger, Rate

pytestmark = pytest.mark.fast


def begin(account, incarnation):
    return account.begin(
        Hello(incarnation=incarnation, host="here", shapes=(), constants_digest="", total_steps=9,
              num_shards=None, library_version="", global_step=0, held=())
    )  # fmt: skip


def report(account, tokens, *, overwritten=0, accounted=0):
    progress = Progress(
        global_step=1,
        steps=1,
        tokens=tokens,
        step_seconds=1.0,
        tokens_overwritten=overwritten,
        tokens_accounted=accounted,
    )
    account.report(progress)


def merge(ledger, incarnation, tokens, *, trained=0):
    """Merge tokens into one of two fragments."""
    ledger.add_merge([update(1, f"{incarnation}/1.7", tokens, tokens_trained=trained)])


def tokens(account):
    return account.tokens_trained, account.tokens_merged, account.tokens_lost


def test_pending_tokens_are_not_counted_as_lost():
    ledger = Ledger(2)
    begin(ledger.account(1), "a")
    report(ledger.account(1), 100)
    merge(ledger, "a", 80)
    merge(ledger, "a", 60)
    assert tokens(ledger.account(1)) == (100, 70, 0)
    begin(ledger.account(1), "a")  # the same process, on a new link
    assert tokens(ledger.account(1)) == (100, 70, 0)


def test_tokens_of_a_dead_process_count_as_lost():
    ledger = Ledger(2)
    begin(ledger.account(1), "a")
    report(ledger.account(1), 100)
    merge(ledger, "a", 140)
    assert begin(ledger.account(1), "a") == 0
    assert begin(ledger.account(1), "b") == 30
    assert tokens(ledger.account(1)) == (100, 70, 30)
    merge(ledger, "a", 20)  # this update had already arrived
    report(ledger.account(1), 50)
    merge(ledger, "b", 60)
    account = Account(**json.loads(json.dumps(ledger.account(1).save())))
    assert tokens(account) == (150, 110, 20), "a checkpoint keeps it"


def test_overwritten_tokens_are_counted_as_lost_once():
    account = Account(1)
    begin(account, "a")
    report(account, 100, overwritten=10)
    assert tokens(account) == (100, 0, 10)
    begin(account, "b")
    assert tokens(account) == (100, 0, 100)


def test_no_tokens_are_pending_after_the_run():
    ledger = Ledger(2)
    begin(ledger.account(1), "a")
    report(ledger.account(1), 100)
    merge(ledger, "a", 160)
    ledger.end()
    assert tokens(ledger.account(1)) == (100, 80, 20)


def test_token_counts_are_restored_from_recorded_merges():
    """Lost tokens are reported correctly even if the crashed process is missing from the checkpoint."""
    facts = Facts(1, 0, started=True, known_learners=[1], accounts=[Account(1, incarnation="earlier").save()],
                  num_merges=0, num_participants=0, tape_bytes=0, bytes_sent=3)  # fmt: skip
    ledger = Ledger(2)
    history = History({1}, set(), 1, processes={1: "a"})
    merge = merge_of(
        update(1, "a/1.7", 140, tokens_trained=100, loss=2.5), version=(1, 7), bytes_received=20, bytes_published=10
    )
    ledger.restore(facts, history, [merge])
    account = ledger.account(1)
    assert tokens(account) == (100, 70, 0), "it may come back"
    assert (ledger.bytes_received, ledger.bytes_sent) == (20, 13)
    assert (account.global_step, account.loss) == (7, 2.5)
    assert begin(account, "b") == 30
    assert tokens(account) == (100, 70, 30)
    assert account.loss is None, "that was another process"


def test_token_rate_excludes_tokens_before_first_report():
    rate = Rate()
    restored, first_report = 80, 300
    assert rate.of(restored, now=0) is None, "one sample gives no rate"
    assert rate.of(restored, now=5) == 0
    # The first report includes what the learner trained while the syncer was down, so the measurement starts again.
    assert rate.of(first_report, now=10) is None
    assert rate.of(first_report + 10, now=15) == 10 / 5
    assert rate.of(first_report + 60, now=20) == 60 / 10, "later reports extend the measurement"


def test_resume_after_a_graceful_stop_is_not_a_restart():
    account = Account(1)
    begin(account, "a")
    report(account, 100)
    account.has_ended = True
    account = Account(**account.save())
    for incarnation, num_restarts in (("b", 0), ("c", 1)):
        begin(account, incarnation)
        report(account, 100)
        assert account.status("training", "", 0.0).restarts == num_restarts


def test_only_repeatedly_late_updates_are_noted():
    ledger, notes = Ledger(2), []
    for is_late in (True, True, False, True, True, True):
        ledger.account(1).reject("late", 0.0) if is_late else merge(ledger, "a", 1)
        notes.append(ledger.account(1).status("training", "", 0.0).note)
    assert notes == ["", "", "", "", "", "late"]


def test_process_that_returns_after_it_was_summed_up_is_counted_once():
    ledger = Ledger(2)
    begin(ledger.account(1), "a")
    report(ledger.account(1), 100)
    merge(ledger, "a", 140)
    for num_tokens in (120, 130):
        ledger.retire(1)
        assert ledger.status({}, 0.0).departed_tokens_merged == 70
        begin(ledger.account(1), "a")
        report(ledger.account(1), num_tokens)
        status = ledger.status({}, 0.0)
        assert (status.departed_learners, status.departed_tokens_trained, status.departed_tokens_merged) == (0, 0, 0)
        assert tokens(ledger.account(1)) == (num_tokens, 70, 0)


def test_merges_that_only_the_learner_remembers_are_lost_at_once():
    ledger = Ledger(2)
    begin(ledger.account(1), "a")
    merge(ledger, "a", 200)
    report(ledger.account(1), 500, overwritten=10, accounted=460)
    assert ledger.status({}, 0.0).tokens == (100, 40, 360, 0)
    merge(ledger, "a", 60)
    report(ledger.account(1), 500, overwritten=10, accounted=460)  # it has not received that merge yet
    assert ledger.status({}, 0.0).tokens == (130, 10, 360, 0)


@pytest.mark.parametrize("is_retired", [False, True])
def test_rollback_counts_no_token_as_both_lost_and_undone(is_retired):
    kept, later = Ledger(2), Ledger(2)
    for ledger in (kept, later):
        begin(ledger.account(1), "a")
        merge(ledger, "a", 200, trained=150)
    merge(later, "a", 400, trained=320)
    if is_retired:
        later.retire(1)
    kept.keep_losses_of(later)
    assert kept.status({}, 0.0).tokens == (100, 0, 20, 0)


@pytest.mark.parametrize(("steps", "trained", "is_short"), [(60, 1000, True), (100, 1400, False), (60, 600, False)])
def test_summary_says_when_losses_left_the_run_short(steps, trained, is_short):
    hello = Hello(incarnation="a", host="", shapes=(("w", (4,)),), constants_digest="", total_steps=150,
                  steps_from_epochs=True, num_shards=None, library_version="", global_step=0, held=())  # fmt: skip
    ledger = Ledger(1)
    ledger.begin(50)
    ledger.add_merge(
        [
            Participant(
                learner_id=1,
                update_id="a/1",
                steps=steps,
                tokens=10 * steps,
                tokens_trained=trained,
                anchor=Version(1, 90),
            )
        ]
    )
    ledger.end()
    status = ledger.status({1: ("left", "")}, 0.0)
    status.tokens_planned = ledger.tokens_planned(RunSpec.from_first(SyncerConfig(), 1, hello))
    assert status.tokens_planned == 1000, "the run began at step 50"
    result = RunResult(finished=True, failed_learners={}, model_dir=None, resumable=False)
    assert any("fewer tokens than planned" in line for line in caveats(result, status, [])) == is_short
    assert ("tokens: 600 merged, 400 lost; about 1,000 planned" in progress_lines(result, status, 0)) == is_short

    status.outer_step, status.total_steps = 140, 150
    lines = caveats(result, status, [])
    assert any("ended before the last step" in line for line in lines)
    assert any("fewer tokens than planned" in line for line in lines) == is_short


@pytest.mark.parametrize(("returns_at", "expected"), [([14], 0), ([15], 5), ([15, 15], 5), ([15, 30], 20)])
def test_steps_between_two_processes_are_counted_once(returns_at, expected):
    account = Account(0, steps=10, global_step=10)
    for outer_step in returns_at:
        account.skip_to(outer_step, num_tolerated=4)
    row = Account(**account.save()).status("training", "", 0.0)
    assert (row.missed_steps, row.has_missed_steps) == (expected, expected > 0)


@pytest.mark.parametrize("num_merged", [2.5, 3.5])
def test_rounding_leaves_no_token_pending_after_the_end(num_merged):
    account = Account(0, incarnation="a", has_ended=True, trained={"a": 7}, merged={"a": num_merged})
    assert account.tokens_merged + account.tokens_lost == 7
