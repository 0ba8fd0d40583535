"""Tests learners that cannot download every merge, in virtual time."""

import pytest
import torch

from hf_diloco import SyncerConfig
from hf_diloco.tools.simulate.virtual_network import Speed
from hf_diloco.tools.simulate.virtual_run import VirtualRun

pytestmark = pytest.mark.fast

NUM_FRAGMENTS, SIZE = 4, 1024
INT2_SIZE = 2.25 / 16


class Drifting:
    """A model that moves in a direction of its own, from a base that depends on ``base_seed``."""

    shapes = dict.fromkeys("abcd", (SIZE,))

    def __init__(self, seed, base_seed=0):
        self.values = torch.randn(NUM_FRAGMENTS, SIZE, generator=torch.Generator().manual_seed(base_seed))
        self._direction = 1e-3 * torch.randn(SIZE, generator=torch.Generator().manual_seed(seed))

    def begin_step(self, global_step):
        pass

    def end_step(self):
        self.values += self._direction
        return 1

    def read(self, fragment):
        return self.values[fragment.index].clone()

    def add_(self, fragment, correction):
        self.values[fragment.index] += correction

    def write_(self, fragment, value):
        self.values[fragment.index] = value


class Run(VirtualRun):
    """One learner is beside the syncer, and another needs ``link`` steps to transfer the model in bf16."""

    def __init__(self, link, joins_at=20, total_steps=160, base_seed=0, **settings):
        self.models = [Drifting(1), Drifting(2, base_seed)]
        self.downloads = []  # of the second learner
        config = SyncerConfig(total_steps=total_steps, num_fragments=NUM_FRAGMENTS, **settings)
        speeds = [Speed(), Speed(bytes_per_second=2 * NUM_FRAGMENTS * SIZE / link)]
        super().__init__(config, self.models, speeds, self._note, start_seconds=[0, joins_at])

    def _note(self, kind, **fields):
        assert kind != "refusal"
        if kind == "applied" and fields["learner_id"] == 1:
            self.downloads.append(fields["rounding"] and tuple(fields["rounding"]))

    def finish(self):
        """Run to the end, check that both learners hold the saved weights, and return the second one's times."""
        self.run(until=5000)
        assert self.is_over
        assert all(torch.equal(model.values, torch.stack(self.state.published)) for model in self.models)
        return self.processes[1].milestones


def test_late_learner_trains_after_one_small_download_and_does_not_delay_the_model():
    run = Run(260)
    times = run.finish()
    assert run.downloads[:NUM_FRAGMENTS] == [("int2", True)] * NUM_FRAGMENTS
    assert times.first_step_at - times.started_at < 1.3 * 260 * INT2_SIZE
    assert run.saved_at - times.last_step_at < 1.5 * 260 * INT2_SIZE
    assert times.exited_at - run.saved_at < 260 / 2


def test_link_that_is_still_being_measured_gets_no_large_download():
    run = Run(260, joins_at=0, expected_learners=2)
    run.finish()
    assert run.processes[0].milestones.first_step_at < 1
    assert run.downloads[NUM_FRAGMENTS : 2 * NUM_FRAGMENTS] == [("int2", True)] * NUM_FRAGMENTS


@pytest.mark.parametrize(("joins_at", "first"), [(80, "int4"), (125, "int8")])
def test_long_difference_is_rounded_finely(joins_at, first):
    run = Run(30, joins_at, sync_every=24)
    run.finish()
    assert run.downloads[0] == (first, True)


def test_learner_with_unknown_weights_downloads_the_model_in_int8():
    run = Run(60, base_seed=1, sync_every=24)
    run.finish()
    assert run.downloads[: NUM_FRAGMENTS + 1] == [*[("int8", False)] * NUM_FRAGMENTS, ("int4", True)]


def test_learner_that_was_cut_off_downloads_the_difference_from_its_anchor():
    run = Run(30, joins_at=0, expected_learners=2, sync_every=24, wire_format="int4")
    run.at(39, lambda: run.cut(1, 70))
    run.finish()
    assert set(run.downloads) == {None, ("int4", True)}


def test_learner_with_bandwidth_to_spare_catches_up():
    run = Run(20, total_steps=200, sync_every=24, wire_format="int4")
    run.finish()
    assert ("int4", True) in run.downloads
    assert run.downloads[-2 * NUM_FRAGMENTS :] == [None] * 2 * NUM_FRAGMENTS
    assert run.participants[0] == 0  # so the final parameters were not rounded


def test_lost_copies_only_cost_time():
    run = Run(60, sync_every=24)
    run.at(80, run.state.copies.clear)
    run.finish()
    assert ("int8", False) in run.downloads


@pytest.mark.parametrize("settings", [{"wire_format": "fp32", "sync_every": 24}, {"preset": "paper"}])
def test_exact_settings_never_lag(settings):
    run = Run(30, **settings)
    run.finish()
    assert set(run.downloads) == {None}
