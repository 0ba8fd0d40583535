"""Tests that simulate complete runs in virtual time."""

from statistics import mean

import pytest
from rounds_learner import Speed
from rounds_world import World

from hf_diloco.core.settings import SyncerConfig

pytestmark = pytest.mark.fast


def make_world(speeds, *, total_steps, seed=0, **settings):
    settings = {"num_fragments": 24, "sync_every": 24, "expected_learners": len(speeds), **settings}
    return World(SyncerConfig(**settings), speeds, total_steps=total_steps, seed=seed)


def steady_merges(world):
    """Return the steady-state merges, excluding the first two sync intervals and the final rounds."""
    warm = 2 * world.config.sync_every
    return [merge for merge in world.merges if merge.phase == "training" and merge.action.version.outer_step > warm]


def mean_participants(world):
    return mean(len(merge.learner_ids) for merge in steady_merges(world))


def share_of_merges(world, learner_id):
    return mean(learner_id in merge.learner_ids for merge in steady_merges(world))


def effective_sync_every(world):
    """Return the measured number of outer steps between merges of a fragment."""
    last, gaps = {}, []
    for merge in steady_merges(world):
        fragment, outer_step = merge.action.fragment_index, merge.action.version.outer_step
        if fragment in last:
            gaps.append(outer_step - last[fragment])
        last[fragment] = outer_step
    return mean(gaps)


def merges_between(world, start, end):
    return [merge for merge in world.merges if start <= merge.time < end]


# Latency


@pytest.mark.parametrize("num_fragments", [24, 8])
@pytest.mark.parametrize("trip", [0.1, 0.5, 1.0, 2.0, 3.0, 5.0])
def test_high_latency_does_not_reduce_participation(trip, num_fragments):
    speed = Speed(step_seconds=1.0, jitter=1.1, up_seconds=trip / 2, down_seconds=trip / 2, link_jitter=1.2)
    world = make_world([speed] * 4, total_steps=150, num_fragments=num_fragments)
    world.run(1000)
    world.check_everything_merged()
    assert mean_participants(world) >= 0.9 * 4
    shares = [share_of_merges(world, who) for who in range(4)]
    assert max(shares) - min(shares) <= 0.05
    assert effective_sync_every(world) <= 1.3 * 24
    assert world.rounds.effective_sync_every == pytest.approx(effective_sync_every(world), rel=0.1)


def test_effective_interval_quickly_reflects_network_slowdown():
    world = make_world([Speed()] * 2, total_steps=200)
    world.run_until(60)
    assert world.rounds.effective_sync_every == pytest.approx(24, rel=0.1)
    for learner in world.learners.values():
        learner.speed = Speed(up_seconds=15.0, down_seconds=15.0)
    world.run_until(110)
    assert len(merges_between(world, 60, 110)) < 24
    assert world.rounds.effective_sync_every > 1.3 * 24


@pytest.mark.parametrize("slow_trip", [1.0, 3.0])
def test_high_latency_learner_is_included_in_merges(slow_trip):
    near, far = Speed(jitter=1.1), Speed(jitter=1.1, up_seconds=slow_trip / 2, down_seconds=slow_trip / 2)
    world = make_world([near, near, near, far], total_steps=200)
    world.run(1000)
    assert mean_participants(world) >= 0.9 * 4
    assert effective_sync_every(world) <= 1.3 * 24


@pytest.mark.parametrize("seed", range(3))
def test_variable_step_times_do_not_reduce_participation(seed):
    speed = Speed(step_seconds=0.01, jitter=2.0, up_seconds=0.002, down_seconds=0.002, link_jitter=4.0)
    world = make_world([speed] * 2, total_steps=500, seed=seed, num_fragments=6)
    world.run(60)
    world.check_everything_merged()
    assert mean_participants(world) >= 0.9 * 2
    assert effective_sync_every(world) <= 1.3 * 24


def test_brief_delays_do_not_reduce_participation():
    speed = Speed(step_seconds=0.01, jitter=2.0, up_seconds=0.002, down_seconds=0.002, link_jitter=4.0)
    world = make_world([speed] * 2, total_steps=500, num_fragments=6)
    for n in range(1, 25):
        world.at(n * 0.3, lambda who=n % 2: world.hang(who, 0.06))
    world.run(60)
    world.check_everything_merged()
    assert mean_participants(world) >= 0.9 * 2


# Unequal learners


def test_slow_learner_does_not_delay_fast_learner():
    fast, slow = Speed(step_seconds=0.25), Speed(step_seconds=1.0)
    world = make_world([fast, slow], total_steps=400)
    world.run(300)
    world.check_everything_merged()
    assert mean_participants(world) >= 1.9
    assert all(world.merged_share(who) >= 0.95 for who in (0, 1))
    finished_at = world.learners[0].finished_at
    assert finished_at <= 400 * 0.25 * 1.02  # the fast learner never waited
    steady = [merge for merge in steady_merges(world) if merge.time < finished_at]
    # merges did not wait either
    assert (steady[-1].time - steady[0].time) / (len(steady) - 1) == pytest.approx(0.25, rel=0.05)
    assert world.learners[1].steps <= 105  # its global step follows the faster learner, so both end together


def test_slow_multi_rank_learner_is_included_in_merges():
    """Simulate a slow learner that applies merges one step late and receives them faster than it can apply them."""
    world = make_world([Speed(step_seconds=0.25), Speed(step_seconds=0.5, jitter=1.1, lag=1)], total_steps=400)
    world.run(300)
    world.check_everything_merged()
    assert mean_participants(world) >= 0.9 * 2


def test_learner_slower_than_grace_window_loses_no_steps():
    world = make_world([Speed(step_seconds=0.25), Speed(step_seconds=2.0)], total_steps=400, max_grace_seconds=0.5)
    world.run(300)
    world.check_everything_merged()
    assert len(world.rejected) > 20  # it is repeatedly late
    assert share_of_merges(world, 1) < 0.8
    assert world.merged_share(1) == 1.0


# Pauses and clock jumps


def test_full_quorum_waits_for_a_briefly_paused_learner():
    world = make_world([Speed()] * 2, total_steps=150, min_quorum=2, link_timeout_seconds=10)
    world.at(60.2, lambda: world.stop(1, 6.0))
    world.run(400)
    world.check_everything_merged()
    assert not merges_between(world, 62.5, 66.0)  # K = 2, so no merge happens without the paused learner
    assert len(merges_between(world, 66.0, 69.0)) >= 2
    assert mean_participants(world) == 2  # it was asked once, and its answer was in time


def test_full_quorum_blocks_merges_while_learner_is_suspended():
    world = make_world([Speed()] * 2, total_steps=150, min_quorum=2, link_timeout_seconds=10)
    world.at(60.2, lambda: world.stop(1, 30.0))
    world.run(400)
    world.check_everything_merged()
    assert not merges_between(world, 62.5, 90.0)
    assert len(merges_between(world, 90.0, 106.0)) >= 24  # all merges that became due during the pause
    assert mean_participants(world) == 2
    assert world.learners[0].finished_at == pytest.approx(150.0, abs=0.5)  # it kept training
    assert world.rounds.effective_sync_every <= 1.3 * 24


def test_outer_step_jump_skips_no_merges():
    def jump(clock):
        clock.advance_to(clock.global_step + 5)

    world = make_world([Speed()] * 2, total_steps=150, sync_every=24)
    world.at(60.2, lambda: jump(world.learners[0].progress.clock))
    world.run(400)
    world.check_everything_merged()
    jumped = merges_between(world, 60.2, 70.0)
    outer_steps = [merge.action.version.outer_step for merge in jumped]
    assert outer_steps == list(range(outer_steps[0], outer_steps[0] + len(jumped)))  # each fragment once, none left out
    assert {merge.action.version.outer_step for merge in world.merges} >= set(range(24, 150))


def test_repeatedly_late_learner_loses_no_steps():
    near, far = Speed(jitter=1.05), Speed(jitter=1.05, up_seconds=5.0)
    world = make_world([near] * 2, total_steps=120, num_fragments=2, sync_every=12, max_grace_seconds=2)
    world.at(34.0, lambda: setattr(world.learners[1], "speed", far))
    world.at(57.0, lambda: setattr(world.learners[1], "speed", near))
    world.run(400)
    late = [fragment_index for learner_id, fragment_index in world.rejected if learner_id == 1]
    assert late == [0, 1, 0, 1]
    assert all(merge.learner_ids == {0} for merge in merges_between(world, 36.0, 59.0))
    world.check_everything_merged()


def test_learner_catches_up_after_missing_two_versions():
    world = make_world([Speed()] * 2, total_steps=150, num_fragments=4, sync_every=8, link_timeout_seconds=5)
    world.at(40.2, lambda: world.cut(1, 20.0))
    world.run_until(60.0)
    before = dict(world.merged_until)
    held = list(world.learners[1].progress.fragments)
    missed = [world.rounds.current[f].outer_step - held[f].version.outer_step for f in range(4)]
    assert min(missed) >= 16
    world.run(400)
    world.check_everything_merged()
    key = (world.learners[1].incarnation, 0)
    assert before[key] <= 41
    assert world.merged_until[key] == world.learners[1].steps  # including the steps made while disconnected
    assert len(world.processes) == 2


def test_restarted_learner_loses_only_unmerged_steps():
    world = make_world([Speed()] * 2, total_steps=150, link_timeout_seconds=5)
    world.at(60.2, lambda: world.crash(1, restart_after=8.0))
    world.run(400)
    died, back = world.processes[1], world.processes[2]
    assert (died.learner_id, back.learner_id) == (1, 1)
    for fragment in range(24):
        assert died.steps - world.merged_until[died.incarnation, fragment] <= 24 + 2
    world.check_everything_merged(0, 1)
    assert len(merges_between(world, 60.2, 70.0)) >= 9  # the other learner is still merged
    assert all(merge.learner_ids == {0, 1} for merge in merges_between(world, 75.0, 140.0))


def test_full_quorum_merges_resume_after_long_evaluation():
    world = make_world([Speed()] * 3, total_steps=200, min_quorum=3)
    world.at(60.2, lambda: world.hang(2, 50.0))
    world.run(600)
    world.check_everything_merged()
    assert not merges_between(world, 63.0, 110.0)  # K = 3
    assert len(merges_between(world, 110.0, 126.0)) >= 24
    assert mean_participants(world) == 3


def test_last_remaining_learner_finishes_the_run():
    world = make_world([Speed()] * 2, total_steps=150, min_quorum=2, link_timeout_seconds=10)
    world.at(60.2, lambda: world.crash(1))
    world.run(400)
    assert not merges_between(world, 62.5, 150.0)
    last = merges_between(world, 150.0, 170.0)
    assert {merge.phase for merge in last} == {"draining"}
    world.check_everything_merged(0)


def test_restarted_learner_starts_at_the_current_step():
    world = make_world([Speed()] * 2, total_steps=150, min_quorum=2)
    world.at(60.2, lambda: world.crash(1, restart_after=40.0))
    world.run(400)
    world.check_everything_merged(0, 1)
    assert mean_participants(world) == 2
    assert [learner.steps for learner in world.processes][2] == pytest.approx(50, abs=3)  # it joined at step 100 of 150


# End of a run


def test_run_finishes_with_uneven_and_dead_learners():
    speeds = [Speed(step_seconds=0.5), Speed(step_seconds=0.7), Speed(step_seconds=0.6)]
    world = make_world(speeds, total_steps=150, finish_wait_seconds=20, link_timeout_seconds=10)
    world.at(70.0, lambda: world.crash(2))
    world.run(200)
    first, last = sorted(world.learners[who].finished_at for who in (0, 1))
    assert first < last <= first + 20 + 0.7 + 0.1
    world.check_everything_merged(0, 1)
    assert all(world.learners[who].released for who in (0, 1))
    assert world.now <= last + 10  # the run did not wait for the dead learner


def test_finish_timeout_limits_waiting_for_stragglers():
    world = make_world(
        [Speed(step_seconds=0.1), Speed(step_seconds=3.0)],
        total_steps=300,
        finish_wait_seconds=5,
        max_grace_seconds=1.0,
        sync_every=100,
        num_fragments=2,
    )
    world.run(200)
    first, last = (world.learners[who].finished_at for who in (0, 1))
    assert last <= first + 5 + 3.1
    world.check_everything_merged()


@pytest.mark.parametrize("on_arrival", ["carry", "overwrite"])
def test_only_overwrite_mode_loses_in_flight_steps(on_arrival):
    speed = Speed(up_seconds=1.0, down_seconds=1.0, jitter=1.1)
    world = make_world([speed] * 2, total_steps=150, on_arrival=on_arrival)
    world.run(600)
    lost = sum(sum(learner.overwritten) for learner in world.learners.values())
    assert (lost > 0) == (on_arrival == "overwrite")
    assert mean_participants(world) >= 1.8


# Leaving


def left_at(world, learner_id):
    """Run until the learner leaves, check that all its steps were merged, and return the current time."""
    learner = world.learners[learner_id]
    while learner.alive:
        assert not world.done
        assert world.now < 1000, world.describe()
        world.run_until(world.now + 0.1)
    world.check_everything_merged(learner_id)
    return world.now


@pytest.mark.parametrize("num_learners", [1, 3])
def test_updates_of_leaving_learner_are_merged_immediately(num_learners):
    world = make_world([Speed()] * num_learners, total_steps=200, sync_every=100, num_fragments=4)
    world.at(120.2, lambda: world.drain_and_leave(0))
    world.run_until(121.0)
    assert left_at(world, 0) <= 124.0
    world.run(600)


@pytest.mark.parametrize("before", ["evaluation", "lost link"])
def test_updates_of_idle_learner_are_merged_when_it_leaves(before):
    """A learner that is leaving never becomes active again, so the syncer must merge its updates while it is idle."""
    world = make_world([Speed()] * 2, total_steps=300, sync_every=100, num_fragments=4)
    world.at(60.2, lambda: world.hang(1, 50.0) if before == "evaluation" else world.cut(1, 50.0))
    world.at(61.2, lambda: world.drain_and_leave(1))
    world.run_until(62.0)
    assert left_at(world, 1) <= 115.0
    world.run(600)


def test_leaving_learner_waits_for_a_restarted_syncer():
    world = make_world([Speed()] * 2, total_steps=300, sync_every=100, num_fragments=4)
    world.at(60.2, lambda: world.kill_syncer(40.0))
    world.at(61.2, lambda: world.drain_and_leave(1))
    world.run_until(62.0)
    assert left_at(world, 1) <= 106.0
    world.run(600)


# Syncer failures


@pytest.mark.parametrize("down_seconds", [0.5, 45.0])
def test_steps_trained_during_a_syncer_outage_are_merged(down_seconds):
    world = make_world([Speed(jitter=1.1)] * 3, total_steps=200, num_fragments=8)
    world.at(60.2, lambda: world.kill_syncer(down_seconds))
    world.run(600)
    world.check_everything_merged()
    assert not merges_between(world, 60.2, 60.2 + down_seconds)
    assert len(merges_between(world, 60.2 + down_seconds, 66.0 + down_seconds)) >= 2


def test_late_reconnect_after_syncer_restart_loses_no_steps():
    """Check the case where only one learner was being merged before the crash, and it reconnects after the timeout."""
    world = make_world([Speed()] * 2, total_steps=200, num_fragments=4, sync_every=4)
    world.at(60.2, lambda: world.cut(0, 10.0))
    world.at(70.0, lambda: world.kill_syncer(0.1, late={0: 0.5, 1: 20.0}))
    world.run(600)
    world.check_everything_merged()


def test_run_finishes_if_syncer_restarts_after_final_save():
    world = make_world([Speed()] * 2, total_steps=50, num_fragments=4, sync_every=4)
    while world.rounds.phase != "finished":
        world.run_until(world.now + 0.01)
    world.crash(1)
    world.kill_syncer(5.0)
    world.run(100)
    assert world.learners[0].released


def test_restarted_syncer_finishes_if_all_learners_left():
    world = make_world([Speed()] * 2, total_steps=50, num_fragments=4, sync_every=4)
    while not all(learner.released for learner in world.learners.values()):
        world.run_until(world.now + 0.001)
    world.kill_syncer(5.0)  # their goodbye messages are lost
    world.run(100)


def test_leaving_learner_does_not_wait_for_the_long_steps_of_its_peers():
    world = make_world([Speed(step_seconds=seconds) for seconds in (35, 40, 49)], total_steps=12, sync_every=4)
    world.at(246.0, lambda: world.drain_and_leave(2))
    world.run_until(246.1)
    assert left_at(world, 2) <= 250.0  # the next step of a peer ends at 280 s
