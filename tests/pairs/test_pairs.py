"""Runs a pair for each fault that the pairs are known to find, and tests their checks."""

import math
from dataclasses import replace

import pytest

from hf_diloco.protocol.syncer.transfers.link_policy import relative_size
from hf_diloco.protocol.wait_reason import WaitReason
from hf_diloco.tools.simulate import virtual_learner
from pairs.checks import broken_promises, problems_of, run_pair
from pairs.exceptions import are_too_many, exception_for
from pairs.jobs import Incident, Job, Machine, draw_pair, draw_pair_on_any_links
from pairs.runs import Waited, run_job

pytestmark = pytest.mark.fast

NEAR = Machine(step_seconds=1, num_examples=200)
FAR = replace(NEAR, upload_seconds=1600, download_seconds=320)


def checked_pair(machine, extra, unit="epochs", length=1):
    pair = run_pair(Job(unit=unit, length=length, machines=(machine,), num_fragments=2), extra)
    assert problems_of(pair) == [], str(pair)
    return pair


def test_weak_machine_beside_the_syncer_does_not_displace_a_strong_one():
    pair = checked_pair(FAR, replace(NEAR, step_seconds=8), length=2)
    assert pair.with_extra.merged == pair.with_extra.trained


def test_small_batch_beside_the_syncer_does_not_displace_a_large_one():
    pair = checked_pair(replace(FAR, batch_size=16, num_examples=3200), replace(NEAR, num_examples=3200))
    assert pair.with_extra.merged == pair.with_extra.trained


def test_site_on_a_slow_link_has_all_its_data_merged():
    pair = checked_pair(NEAR, replace(FAR, dataset="own"))
    assert pair.with_extra.coverage["own"].num_trained == 200


def test_learner_that_is_set_aside_does_not_spend_the_steps_during_a_pause():
    pausing = replace(NEAR, incident=Incident("pause", at_seconds=80, away_seconds=100))
    assert checked_pair(pausing, FAR, "steps", 200).with_extra.merged[0] >= 190


def test_slow_machine_returns_the_examples_that_it_would_train_too_late():
    pair = checked_pair(NEAR, replace(NEAR, step_seconds=16, start_seconds=80))
    assert pair.with_extra.merged[1] >= 4
    assert sum(pair.with_extra.trained) == 200


def test_slow_machine_returns_examples_to_one_that_has_run_out():
    late = replace(NEAR, step_seconds=16, start_seconds=170)
    outcome = run_job(Job(unit="epochs", length=1, machines=(NEAR, late), num_fragments=2))
    assert outcome.merged == [197, 3], "two steps show its speed, and it has then begun a third"


def test_fast_machine_does_not_leave_its_last_steps_to_a_slow_one():
    pair = checked_pair(
        replace(NEAR, upload_seconds=3, download_seconds=1), replace(NEAR, step_seconds=16), "steps", 190
    )
    assert pair.with_extra.merged[0] == 190


def test_end_waits_for_a_long_evaluation_of_the_learner_that_holds_most_of_the_work():
    pausing = replace(FAR, upload_seconds=700, incident=Incident("pause", at_seconds=70, away_seconds=1900))
    pair = checked_pair(replace(NEAR, step_seconds=32), pausing, "tokens", 100)
    assert pair.with_extra.merged == pair.with_extra.trained


@pytest.mark.parametrize(("unit", "length"), [("tokens", 200), ("epochs", 1)])
def test_learner_stands_by_for_one_that_pauses_only_as_long_as_another_upload_takes(unit, length):
    near = replace(NEAR, incident=Incident("pause", at_seconds=70, away_seconds=900))
    far = replace(NEAR, upload_seconds=600, download_seconds=60)
    outcome = run_job(Job(unit=unit, length=length, machines=(near, far), num_fragments=2))
    assert 70 + relative_size("int2") * far.upload_seconds < outcome.trained_until[1] < 400, outcome.log
    assert (0, WaitReason.CONTINUATION) in [(wait.learner_id, wait.reason) for wait in outcome.waits], outcome.log


@pytest.mark.parametrize("length", [110, 120, 130])
def test_last_updates_do_not_queue_behind_an_earlier_one(length):
    far = replace(NEAR, upload_seconds=400, download_seconds=40)
    outcome = run_job(Job(unit="steps", length=length, machines=(far, far), num_fragments=2))
    upload_seconds = relative_size("int2") * far.upload_seconds
    assert outcome.seconds - max(outcome.trained_until) == pytest.approx(upload_seconds, rel=0.1)
    assert outcome.merged == outcome.trained


def test_learner_keeps_standing_by_while_its_shared_link_seems_faster(monkeypatch):
    shared, channel = {}, virtual_learner.Channel

    def shared_channel(generator, *, is_upload, **options):
        return shared.setdefault(is_upload, channel(generator, is_upload=is_upload, **options))

    monkeypatch.setattr(virtual_learner, "Channel", shared_channel)
    machine = replace(NEAR, upload_seconds=60, download_seconds=60)
    outcome = run_job.__wrapped__(Job(unit="steps", length=204, machines=(machine,) * 4))
    all_uploads_seconds = 4 * relative_size("int2") * machine.upload_seconds
    assert outcome.seconds < 204 + all_uploads_seconds, "one learner uploads for the last time while the others train"


def test_work_on_a_link_that_is_still_being_measured_can_be_repeated():
    pair = checked_pair(NEAR, replace(FAR, upload_seconds=2400), "tokens", 108)
    assert pair.with_extra.merged == [108, 0]


def test_machine_that_joins_during_the_last_uploads_overtakes_them():
    job = Job(unit="tokens", length=60, machines=(FAR, FAR), num_fragments=4)
    pair = run_pair(job, replace(NEAR, start_seconds=80))
    assert pair.with_extra.seconds < 0.6 * pair.without.seconds, str(pair)
    assert pair.with_extra.merged == [0, 0, 60]


def test_end_waits_for_a_long_evaluation_of_the_only_reader_of_a_dataset():
    site = replace(NEAR, dataset="own", incident=Incident("pause", at_seconds=9, away_seconds=900))
    pair = checked_pair(NEAR, replace(site, upload_seconds=100, download_seconds=20), "tokens", 60)
    assert pair.with_extra.merged == pair.with_extra.trained


def delayed(pair, seconds, waits):
    return pair._replace(with_extra=replace(pair.with_extra, seconds=pair.without.seconds + seconds, waits=waits))


@pytest.mark.parametrize(
    ("delay", "awaited", "wait_seconds", "is_excused"),
    [(50, 1, 50, True), (50, 1, 30, False), (50, 0, 50, False), (80, 1, 80, False)],
    ids=["explained", "shorter wait", "other learner", "beyond the timeout"],
)
def test_exception_excuses_only_the_wait_on_the_tape(delay, awaited, wait_seconds, is_excused):
    pair = checked_pair(NEAR, replace(NEAR, incident=Incident("crash", at_seconds=0.5)))
    later = delayed(pair, delay, [Waited(awaited, WaitReason.RECONNECTION, 200, 200 + wait_seconds)])
    (problem,) = problems_of(later)
    assert bool(exception_for(later, problem)) == is_excused


def test_equal_machine_on_a_fast_link_must_nearly_halve_the_time():
    pair = checked_pair(NEAR, NEAR)
    slower = pair._replace(with_extra=replace(pair.with_extra, seconds=1.3 * pair.with_extra.seconds))
    (problem,) = problems_of(slower)
    assert problem.startswith("no gain")
    assert exception_for(slower, problem) is None


@pytest.mark.parametrize(("num_steps", "is_excused"), [(60, True), (50, False)])
def test_exception_for_a_run_by_steps_needs_all_its_steps_merged(num_steps, is_excused):
    job = Job(unit="steps", length=60, machines=(replace(NEAR, step_seconds=8, batch_size=4),), num_fragments=2)
    pair = run_pair(job, NEAR)
    outcome = replace(pair.with_extra, merged=[0, num_steps], trained_until=[0, 0])
    assert bool(exception_for(pair._replace(with_extra=outcome), "less work")) == is_excused


def test_links_pay_in_at_least_three_pairs_of_four():
    num_paying = sum(job.links_pay(extra) for job, extra in map(draw_pair, range(1000, 1400)))
    assert 300 <= num_paying < 360


@pytest.mark.parametrize(("upload_seconds", "kinds"), [(19.9, ["later"]), (20.1, [])])
def test_delay_counts_only_if_the_smallest_upload_fits_a_tenth_of_the_job(upload_seconds, kinds):
    extra = replace(NEAR, upload_seconds=upload_seconds / relative_size("int2"))
    later = delayed(checked_pair(NEAR, NEAR), 100, [])._replace(extra=extra)
    assert [problem.partition(":")[0] for problem in broken_promises(later)] == kinds


@pytest.mark.parametrize(
    ("change", "kind"),
    [
        ({"seconds": math.inf}, "stuck"),
        ({"distances": [math.nan]}, "unsound"),
        ({"distances": [0.0]}, "unsound"),
        ({"trained": [150, 150]}, "accounts"),
        ({"taped": [50, 50]}, "accounts"),
        ({"merged": [50, 50], "taped": [50, 50]}, "accounts"),
    ],
)
def test_run_must_be_sound_on_any_link(change, kind):
    pair = checked_pair(NEAR, NEAR)
    broken = pair._replace(extra=FAR, with_extra=replace(pair.with_extra, **change))
    assert {problem.partition(":")[0] for problem in broken_promises(broken)} == {kind}


def test_at_most_one_pair_in_twenty_may_need_an_exception():
    assert not are_too_many(15, 300)
    assert are_too_many(16, 300)


def test_slow_links_stand_by_although_the_shared_format_is_too_large_for_them():
    pair = run_pair(*draw_pair_on_any_links(4203))
    outcome = pair.with_extra
    delivering = {wait.learner_id for wait in outcome.waits if wait.reason is WaitReason.DELIVERY}
    assert delivering == {1, 2}
    upload_seconds = relative_size("int2") * pair.extra.upload_seconds
    assert max(outcome.trained_until[1:]) + upload_seconds < outcome.trained_until[0], "they upload while it trains"
    assert outcome.merged == outcome.trained
    assert problems_of(pair) == [], str(pair)


ENDINGS = {
    "a slow link that has delivered does not enlarge the last download of another": 12243,
    "the last step is not left to a slow machine that is far behind": 13085,
    "work that the last learner loses during its last upload is repeated": 13141,
    "a fragment that the last update needs is downloaded first": 13269,
    "a slow machine that joins near the end returns its first lease": 14282,
    "the slowest link expects the next one to stand by too": 9112,
    "a finished learner uploads while a slower one takes its last steps": 15300,
    "the last update of a diverged learner waits for only one download": 16269,
    "a model is not discarded in favor of its own earlier state": 17072,
    "a late machine does not discard the steps that one took beside a much slower one": 18137,
    "nobody stands by for work on a link that is still being measured": 20048,
    "the end does not wait for a slow machine whose examples were repeated": 27172,
}


@pytest.mark.long
@pytest.mark.parametrize("ending", ENDINGS)
def test_ending_on_slow_links(ending):
    pair = run_pair(*draw_pair_on_any_links(ENDINGS[ending]))
    assert problems_of(pair) == [], str(pair)


def test_late_machine_does_not_discard_the_steps_of_all_earlier_ones():
    far = replace(FAR, upload_seconds=4000)
    job = Job(unit="steps", length=100, machines=(far, far, replace(NEAR, start_seconds=160)), num_fragments=2)
    outcome = run_job(job)
    assert outcome.merged[2] > 0, str(outcome)
    assert max(outcome.merged[:2]) + outcome.merged[2] >= 95, str(outcome)


@pytest.mark.long
def test_restarted_machine_joins_quickly_and_replaces_a_very_slow_link():
    job, extra = draw_pair_on_any_links(24047)
    outcome = run_job(job.with_machine(extra))
    assert outcome.merged[0] == 0, str(outcome)
    assert outcome.seconds < 800, str(outcome)


@pytest.mark.long
def test_fast_machine_does_not_stand_by_for_one_whose_clock_is_behind():
    pair = run_pair(*draw_pair_on_any_links(8272))
    assert pair.with_extra.trained[1] >= 0.98 * pair.job.length, str(pair)
    assert problems_of(pair) == [], str(pair)


@pytest.mark.long
@pytest.mark.parametrize(("seed", "incident"), [(17379, None), (21071, Incident("quit", at_seconds=272))])
def test_timing_of_the_last_uploads_does_not_drive_learners_too_far_apart(seed, incident):
    job, extra = draw_pair_on_any_links(seed)
    extra = replace(extra, incident=incident or extra.incident)
    outcome = run_job(job.with_machine(extra))
    assert outcome.merged[:-1] == outcome.trained[:-1], str(outcome)


@pytest.mark.long
def test_slow_machine_beside_the_syncer_does_not_drive_two_distant_ones_apart():
    pair = run_pair(*draw_pair_on_any_links(11283))
    assert pair.with_extra.merged == pair.with_extra.trained, str(pair)
    assert problems_of(pair) == [], str(pair)
