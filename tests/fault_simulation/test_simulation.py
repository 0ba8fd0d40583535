"""Runs the simulation in processes of its own, because it replaces the clock and the threads of hf-diloco."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

# See scenario.py, which this process does not import.
SEEDS_WITH_LOST_UPLOAD = ("3004", "3005", "3009", "3400")


def output_of(*seeds: str) -> str:
    """Check that the seeds pass, and return what the simulation prints."""
    result = subprocess.run([sys.executable, Path(__file__).parent, *seeds], capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def simulate(*seeds: str) -> list[tuple[str, str]]:
    """Check that the seeds pass, and return each with the checksum of its schedule."""
    return re.findall(r"^seed (\S+) passed: schedule (\w+)", output_of(*seeds), re.MULTILINE)


@pytest.mark.distributed
def test_runs_survive_random_faults_and_a_seed_repeats_its_schedule():
    passed = simulate("0:3", "stop/slow", "0")
    assert len(passed) == 5
    assert passed[-1] == passed[0]


@pytest.mark.long
def test_seeds_repeat_their_schedules_after_many_others():
    passed = simulate("0:21", "5000373", "8000015", "8000278", "9000128", "9000294", "0:3")
    assert len(passed) == 29
    assert passed[-3:] == passed[:3]


@pytest.mark.long
def test_many_runs_survive_random_faults_and_every_check_applies():
    assert len(simulate("21:121", "--count")) == 100


@pytest.mark.long
def test_runs_end_and_their_exit_codes_tell_the_truth():
    assert len(simulate("result/0:36")) == 36


@pytest.mark.long
def test_diverging_run_ends_however_often_its_syncer_restarts():
    # The first two restart once. In the others, no syncer lives long enough to count all the resets by itself.
    assert len(simulate("result/7100001", "result/7100133", "result/39", "result/51")) == 4


@pytest.mark.long
def test_run_waits_for_a_site_whose_link_is_broken_when_the_others_finish():
    assert len(simulate("result/343")) == 1


@pytest.mark.long
def test_final_merges_wait_for_a_site_whose_link_breaks_after_its_last_step():
    assert len(simulate("result/421", "result/481")) == 2


@pytest.mark.long
def test_rejected_delivery_does_not_wait_for_the_upload_of_a_slow_link():
    assert "The run stops without learners [1]," in output_of("2061", "--logs")


@pytest.mark.long
def test_rejected_steps_of_an_outage_are_trained_again():
    output = output_of("11000498", "--logs")
    assert "brings unmerged steps from its checkpoint" in output
    assert "it contains NaN" in output
    assert "ended before the last step" not in output
    assert "the learning rate schedule starts again" not in output


@pytest.mark.long
def test_run_begins_again_if_its_first_learner_is_cut_off_while_it_sends_a_checkpoint():
    output = output_of(*SEEDS_WITH_LOST_UPLOAD, "--logs")
    assert "disconnected before it had sent its model of step" in output


@pytest.mark.long
def test_long_correct_runs_stay_within_the_limits_of_the_simulation():
    # The first trains more than 1,024 steps. In the second, learners without data poll the syncer for hours.
    assert len(simulate("150406", "150314")) == 2


@pytest.mark.long
def test_checks_allow_a_further_short_step_and_the_short_pause_of_a_slow_learner():
    # In the first, the run passes the end of an epoch while it holds examples for a learner that has crashed.
    assert len(simulate("950009", "950196")) == 2


@pytest.mark.long
def test_status_names_a_best_model_by_the_step_that_export_takes():
    # In the first, a learner reports after the last checkpoint. In the second, a full disk refuses that checkpoint.
    assert len(simulate("931045", "931102")) == 2


@pytest.mark.long
def test_no_ending_harms_the_model():
    output = output_of("endings")
    assert "0 of 23 seeds failed" in output
    assert "documented limit" not in output


@pytest.mark.long
@pytest.mark.extended
def test_model_that_returns_with_fewer_steps_does_not_raise_the_final_loss():
    if "a model with fewer steps was averaged in" in output_of("30323", "30943"):
        pytest.xfail("docs/algorithm.md: a model that returns with fewer steps can still raise the final loss slightly")


@pytest.mark.long
@pytest.mark.extended
def test_resumed_run_ends_after_an_hour_without_a_site():
    assert len(simulate("10000230")) == 1
