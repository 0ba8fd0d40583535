"""Tests which checkpoints the syncer keeps for evaluated models."""

import shutil
from types import SimpleNamespace

import pytest
from made_up_run import MadeUpRun

from hf_diloco.protocol.ancestry import Fork
from hf_diloco.protocol.messages import WeightsId
from hf_diloco.storage.checkpoint import checkpoints_by_step
from hf_diloco.storage.script_results import ScriptResults, ScriptScore
from hf_diloco.storage.status_file import KeptModel
from hf_diloco.syncer.history.best_models import BestModels

pytestmark = pytest.mark.fast


class EvaluatedRun(MadeUpRun):
    def __init__(self, path):
        super().__init__(path, keep_checkpoints=1)
        self.models = BestModels(self.directory)

    def advance(self):
        """Merge each fragment, and return the weights."""
        self.merge(3)
        return WeightsId.of_fragments([version.outer_step for version in self.state.versions], self.state.digests)

    def select(self, weights):
        self.models.keep_selected(ScriptResults(best=(ScriptScore(weights=weights),)))

    def kept_after_save(self):
        self.saver.evaluated = self.models.wanted
        self.save()
        self.models.refresh()
        return list(checkpoints_by_step(self.directory.evaluated))


@pytest.fixture
def run(tmp_path):
    run = EvaluatedRun(tmp_path)
    yield run
    run.tape.close()


def test_overlapping_evaluations_keep_a_bounded_number_of_checkpoints_until_their_scores_arrive(run):
    evaluated = []
    for learner_id in range(4):
        evaluated.append(run.advance())
        run.models.begin_evaluation(learner_id, evaluated[-1])
        assert run.models.takes_checkpoint(evaluated[-1].step) == (learner_id < 2)
        assert not run.models.takes_checkpoint(evaluated[-1].step), "a failed write is not repeated"
        assert run.kept_after_save() == [3, 6][: learner_id + 1]
    run.select(evaluated[1])
    for learner_id in range(4):
        run.models.end_evaluation(learner_id)
    assert run.kept_after_save() == [6]
    assert run.models.find(evaluated[1]) == KeptModel(checkpoint_step=6, is_exact=True, steps_ahead=0)


def test_local_model_gets_its_checkpoint_once_the_merges_have_caught_up(run):
    run.select(WeightsId(4))
    assert [run.models.takes_checkpoint(run.advance().step) for _ in range(2)] == [False, True]
    assert run.kept_after_save() == [6]
    assert run.models.find(WeightsId(4)) == KeptModel(checkpoint_step=6, is_exact=False, steps_ahead=1)


@pytest.mark.parametrize(("step", "incarnation", "num_steps"), [(8, 1, 10), (8, 2, 0), (2, 1, 6)])
def test_weights_that_a_restore_has_lost_are_not_near_those_of_the_same_step(run, step, incarnation, num_steps):
    assert [run.advance().step for _ in range(3)] == [2, 5, 8]
    run.save()
    models = BestModels(run.directory, (Fork("restore", "run", outer_step=3, incarnation=2),))
    kept = models.find(WeightsId(step, "other", incarnation))
    assert kept == KeptModel(checkpoint_step=9, is_exact=False, steps_ahead=num_steps)


def test_best_model_gives_way_only_if_the_run_needs_its_space(run, monkeypatch, caplog):
    run.select(best := run.advance())
    run.kept_after_save()
    run.advance()
    run.kept_after_save()
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=100))
    run.models.make_room(needed_bytes=100)
    assert run.models.find(best).is_exact
    run.models.make_room(needed_bytes=101)
    assert run.models.find(best) == KeptModel(checkpoint_step=6, is_exact=False, steps_ahead=3)
    assert "step-00000003 was deleted" in caplog.text
