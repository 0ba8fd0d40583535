"""Tests when the scores of a learner begin a stage, and when they join the current one."""

from unittest.mock import Mock

import pytest

from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.ancestry import Ancestry
from hf_diloco.protocol.syncer.ending.stages import RunPhase
from hf_diloco.storage.catalog.catalog import Catalog
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.saved_run import read_history
from hf_diloco.storage.status_file import KeptModel, Status
from hf_diloco.storage.tape import Tape
from hf_diloco.syncer.learners.score_reports import ScoreReports
from hf_diloco.syncer.status.offers import script_results
from hf_diloco.syncer.status.scores import selected_score, undecided_rival

pytestmark = pytest.mark.fast


class Syncer:
    """The part of a syncer that follows the evaluations. It restarts from its tape."""

    def __init__(self, path):
        self.directory, self.incarnation = RunDirectory(path), 0
        self.tape, self.links = Tape(self.directory.tape), Mock()
        self.restart()

    def restart(self):
        self.incarnation += 1
        self.catalog = Catalog(read_history(self.directory.tape).scores, Ancestry(), ())
        rounds = Mock(incarnation=self.incarnation, phase=RunPhase.TRAINING)
        layout = FragmentLayout.build({"weight": (1,)}, 1)
        self.evaluations = ScoreReports(self.catalog, layout, rounds, self.tape, self.links, self.directory.path)

    def report(self, learner_id, data, value, *, metric="loss", first_syncer=None, model="global"):
        self.evaluations.join(learner_id, Mock(host="host"))
        score = ms.Score(1, None, model, value, metric, value, checkpoint="/out", stage=data, weights=ms.WeightsId(1))
        first_syncer = first_syncer or self.incarnation
        report = ms.ScriptEvaluated(
            latest=score, stage=data, metric=metric, knows_data=True, first_syncer=first_syncer, loads_best=True
        )
        self.evaluations.observe(learner_id, report)

    @property
    def best(self):
        return [(one.stage, one.value) for one in script_results(self.catalog).selected]

    @property
    def warned(self):
        return [call.args[0] for call in self.links.send.call_args_list if isinstance(call.args[1], ms.Notice)]


@pytest.fixture
def syncer(tmp_path):
    syncer = Syncer(tmp_path)
    yield syncer
    syncer.tape.close()


def test_processes_with_unseeded_samples_begin_few_stages_and_are_warned(syncer):
    for learner_id in range(12):
        syncer.report(learner_id, f"sample {learner_id}", 1.0 + abs(learner_id - 5))
        syncer.evaluations.forget(learner_id)
    assert sorted(syncer.best) == [("sample 0", 1.0), ("sample 1", 5.0), ("sample 2", 4.0), ("sample 3", 3.0)]
    assert syncer.warned == [[learner_id] for learner_id in range(1, 12)]
    (warning,) = syncer.catalog.scores.warnings
    assert "evaluate on different data" in warning


def test_each_site_with_its_own_evaluation_set_keeps_its_best_model(syncer):
    for first_syncer, rise in [(1, 0.0), (1, 0.5), (3, 0.5)]:
        for site in reversed(range(6)) if rise else range(6):
            syncer.report(site, f"set {site}", site + rise, first_syncer=first_syncer)
        assert sorted(syncer.best) == [(f"set {site}", site) for site in range(6)]
        syncer.restart()


@pytest.mark.parametrize(("finishers", "expected"), [("abc", "a"), ("cb", "b"), ("c", "c"), ("", "a")])
def test_oldest_set_that_is_evaluated_until_the_end_selects_the_model(syncer, finishers, expected):
    for learner_id, data in enumerate("abc"):
        syncer.report(learner_id, data, 1.0)
    for data in finishers:
        syncer.report("abc".index(data), data, 2.0, model="final")
    kept = {data: KeptModel(checkpoint_step=step, is_exact=True, steps_ahead=0) for step, data in enumerate("abc")}
    status = Status(state="finished", script_results=script_results(syncer.catalog), kept_models=kept)
    if finishers:
        assert selected_score(status).stage == expected
    else:
        assert (selected_score(status), undecided_rival(status).stage) == (None, expected)
    assert syncer.best[0] == (expected, 1.0)


@pytest.mark.parametrize(("data", "best"), [("a", [("a", 1.0)]), ("b", [("b", 2.0), ("a", 1.0)])])
def test_resume_begins_a_stage_if_it_changes_the_evaluation_set(syncer, data, best):
    syncer.report(0, "a", 1.0)
    syncer.restart()
    syncer.report(0, data, 2.0)
    syncer.report(1, data, 3.0)
    assert (syncer.best, syncer.warned) == (best, [])


def test_learner_that_outlives_a_syncer_does_not_change_the_current_stage(syncer):
    syncer.report(0, "a", 1.0)
    syncer.restart()
    syncer.report(1, "b", 2.0, first_syncer=1)
    syncer.report(2, "c", 3.0)
    assert syncer.best[0] == ("a", 1.0)


def test_crash_before_the_first_report_of_a_resume_does_not_compare_two_sets(syncer):
    syncer.report(0, "hard", 2.0)
    syncer.restart()
    syncer.restart()
    syncer.report(0, "easy", 1.0, first_syncer=2)
    assert syncer.best == [("easy", 1.0), ("hard", 2.0)]


def test_scores_of_two_metrics_are_never_compared(syncer):
    syncer.report(0, "a", 2.0)
    syncer.report(1, "b", 1.0, metric="error")
    assert syncer.best == [("b", 1.0), ("a", 2.0)]


def test_report_of_an_earlier_evaluation_does_not_release_the_weights_being_evaluated(syncer):
    syncer.evaluations.join(0, Mock(host="host"))
    syncer.evaluations.observe(0, ms.EvaluationBegins(weights=ms.WeightsId(9.0)))
    syncer.evaluations.observe(0, ms.ScriptEvaluated(latest=ms.Score(1, None, "local", 1.0, weights=ms.WeightsId(1.0))))
    assert syncer.catalog.wanted == (ms.WeightsId(9.0),)
