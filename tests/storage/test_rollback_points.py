"""Tests for the checkpoints that the syncer saves every `save_every` steps, and for the steps that name them."""

import re
from dataclasses import replace

import pytest
from made_up_run import MadeUpRun

from hf_diloco.errors import ConfigError
from hf_diloco.protocol.ancestry import Ancestry
from hf_diloco.protocol.step_scale import Segment, StepScale
from hf_diloco.protocol.syncer.faults.loss_spikes import Spike
from hf_diloco.storage.checkpoint import checkpoints_by_step
from hf_diloco.storage.fragment_files import fragment_path
from hf_diloco.storage.rollback import named_fallback
from hf_diloco.storage.saved_run import archive_newer_checkpoints, latest_run, run_at_step
from hf_diloco.syncer.history.spike_watch import SpikeWatch

pytestmark = pytest.mark.fast


def test_save_every_checkpoints_are_kept_longer_than_regular_ones(tmp_path):
    run = MadeUpRun(tmp_path, save_every=3, keep_checkpoints=2)
    run.save()
    for step in range(1, 12):
        run.merge(1)
        assert run.saver.is_due(0.0, StepScale()) == (step % 3 == 0)
        run.save()
    run.tape.close()
    assert list(checkpoints_by_step(run.directory.checkpoints)) == [10, 11]
    assert list(checkpoints_by_step(run.directory.joint)) == [6, 9]
    assert run_at_step(run.directory, 6).facts.outer_step == 6
    archive_newer_checkpoints(run.directory, 6)
    assert latest_run(run.directory).facts.outer_step == 6
    assert list(checkpoints_by_step(run.directory.joint)) == [6]


@pytest.mark.parametrize(("slope", "expected"), [(2.0, [3, 6, 9]), (1 / 3, [17])])
def test_save_every_counts_the_steps_of_the_recipe(tmp_path, slope, expected):
    run, scale = MadeUpRun(tmp_path, save_every=6, keep_checkpoints=9), StepScale((Segment(0, 0.0, slope),))
    due = []
    for outer_step in range(1, expected[-1] + 2):
        run.merge(1)
        if run.saver.is_due(0.0, scale):
            due.append(outer_step)
        run.saver.begin(replace(run.facts(), scale=scale))
        run.saver.result(wait=True)
    run.tape.close()
    assert due == list(checkpoints_by_step(run.directory.joint)) == expected


@pytest.fixture
def run(tmp_path):
    """Return a run whose step 1 has the checkpoint of global step 4, and whose step 2 has those of 7, 8 and 9."""
    run, scale = MadeUpRun(tmp_path, keep_checkpoints=4, sync_every=3), StepScale((Segment(0, 0.0, 0.25),))
    for outer_step in (4, 7, 8, 9):
        run.merge(outer_step - run.step)
        run.saver.begin(replace(run.facts(), scale=scale))
        run.saver.result(wait=True)
    yield run
    run.tape.close()


def test_step_names_its_latest_checkpoint_with_all_fragments(run):
    for outer_step in (9, 8, 7):
        assert named_fallback(run.directory) == 2
        saved = run_at_step(run.directory, 2)
        assert saved.facts.outer_step == outer_step
        fragment_path(saved.checkpoint.path, 1).unlink()
    assert named_fallback(run.directory) == 1


def run_with_lead(path, lead, outer_steps):
    """Return the directory of a run whose steps are ahead of the numbers of its checkpoints."""
    run, scale = MadeUpRun(path, keep_checkpoints=4, sync_every=3), StepScale((Segment(1, 1.0 + lead, 1.0),))
    for outer_step in outer_steps:
        run.merge(outer_step - run.step)
        run.saver.begin(replace(run.facts(), scale=scale))
        run.saver.result(wait=True)
    run.tape.close()
    return run.directory


@pytest.mark.parametrize("lead", [-1, 1, 3])
def test_number_in_the_name_of_a_checkpoint_selects_it(tmp_path, caplog, lead):
    directory = run_with_lead(tmp_path, lead, [10, 25])
    assert run_at_step(directory, 25).step == run_at_step(directory, 25 + lead).step == 25 + lead
    assert caplog.text.count(f"step-00000025 is used, which holds step {25 + lead}") == 1


def test_step_takes_precedence_over_the_number_in_a_name(tmp_path):
    assert run_at_step(run_with_lead(tmp_path, 1, [24, 25]), 25).step == 25


def test_number_that_is_far_from_the_step_of_its_checkpoint_is_refused(tmp_path):
    with pytest.raises(ConfigError, match=r"step-00000025 holds step 29\. Available steps: 14, 29"):
        run_at_step(run_with_lead(tmp_path, 4, [10, 25]), 25)


@pytest.mark.parametrize(("max_step", "expected"), [(8, 4), (9, 9)])
def test_advice_does_not_lead_to_a_later_checkpoint_of_the_same_step(run, monkeypatch, max_step, expected):
    watch = SpikeWatch(run.run_spec.config, run.tape, run.directory)
    watch.begin(Ancestry(), 1, None, lambda: latest_run(run.directory).facts.scale)
    monkeypatch.setattr(watch.detector, "add", lambda *_: Spike(2.0, 4.0, max_step + 3, {0: 2.0}))
    watch.record_losses(20, {0: 4.0}, {})
    watch.poll(0)
    (advised,) = re.findall(r"--rollback-to (\d+)", run.directory.tape.read_text())
    for step in (int(advised), named_fallback(run.directory, max_step)):
        assert run_at_step(run.directory, step).facts.outer_step == expected
