"""Tests for what a run remembers of its scripts' evaluations, and how it names the best model."""

from pathlib import Path

import pytest

from hf_diloco.storage.run_totals import Evaluation, lowest_loss
from hf_diloco.storage.script_results import ScriptResults, ScriptScore
from hf_diloco.storage.status_file import KeptModel, Status
from hf_diloco.syncer.status.scores import best_model_lines

pytestmark = pytest.mark.fast


def score_of(loss, stage="first", **fields):
    return ScriptScore(**{"host": "a", "checkpoint": f"/out/{loss}", **fields}, metric="loss", value=loss, stage=stage)


def results_of(*scores):
    results = ScriptResults()
    for score in scores:
        results = results.with_evaluation(score).with_best(score)
    return results


def test_size_does_not_grow_with_the_machines():
    results = results_of(*(score_of(abs(index - 100.1), host=f"host-{index}") for index in range(1000)))
    assert (len(results.recent), [one.host for one in results.best]) == (30, ["host-100"])


def test_no_number_of_stages_releases_a_best_model():
    assert len(results_of(*(score_of(1.0, str(index)) for index in range(100))).selected) == 100


def test_best_names_a_saved_checkpoint_while_a_better_evaluation_has_none():
    scores = [score_of(3.0, checkpoint=""), score_of(2.0), score_of(1.0, checkpoint="", global_step=30), score_of(1.5)]
    results = results_of(*scores)
    assert [one.checkpoint for one in results.best] == ["/out/1.5"]
    assert results.selected == results.best_unsaved == (scores[2],)
    assert results.until(20, kept=()).selected == results.best
    improved = results.with_best(score_of(0.5))
    assert (improved.best, improved.best_unsaved) == ((score_of(0.5),), ())


def test_repeated_report_changes_nothing():
    assert results_of(*map(score_of, (2.0, 1.0, 2.0))) == results_of(*map(score_of, (2.0, 1.0)))


def test_disk_that_returns_under_another_host_name_is_listed_once():
    assert [one.host for one in results_of(score_of(1.0, host="old"), score_of(1.0, host="new")).best] == ["new"]


def test_checkpoints_of_an_earlier_release_join_the_stage_of_a_learner_that_has_one():
    stored = ScriptResults(best=(score_of(1.0, "", host="gone\x1b"), score_of(2.0, "")))
    upgraded = stored.with_best(score_of(2.0))
    assert [(one.value, one.stage) for one in upgraded.best] == [(1.0, "first")]
    for results in (stored, upgraded):
        _, location = best_model_lines(Status(script_results=results), Path("run"))
        assert location == "The script saved it to /out/1.0 on gone."


def test_summary_says_how_far_the_kept_weights_are_from_the_evaluated_ones():
    kept = KeptModel(checkpoint_step=90, is_exact=False, steps_ahead=39.5)
    status = Status(script_results=results_of(score_of(1.0)), kept_models={"first": kept})
    _, advice, location = best_model_lines(status, Path("my run"))
    assert "within about 40 steps" in advice
    assert advice.endswith("hf-diloco export 'my run' 'my run-step-90' --checkpoint 90")
    assert "/out/1.0 on a" in location


def test_advised_export_replaces_no_earlier_one(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    kept = KeptModel(checkpoint_step=90, is_exact=True, steps_ahead=0)
    status = Status(script_results=results_of(score_of(1.0)), kept_models={"first": kept})
    for target in ("run-step-90", "run-step-90-2", "run-step-90-3"):
        _, advice = best_model_lines(status, Path("run"))
        assert advice.endswith(f"hf-diloco export run {target} --checkpoint 90")
        Path(target).mkdir()


def test_evaluations_for_the_syncer_are_compared_within_their_stage():
    losses = [(1.0, "easy"), (3.0, "hard"), (4.0, "hard")]
    assert lowest_loss([Evaluation(0, loss, loss, stage=stage) for loss, stage in losses]).loss == 3.0
