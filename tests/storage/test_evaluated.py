"""Tests which checkpoints the syncer keeps for evaluated models."""

import os
import re
import shlex
import shutil
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from made_up_run import MadeUpRun

from hf_diloco.core.auxiliary import OPTIMIZER_SUMMARY
from hf_diloco.errors import ConfigError, DiLoCoWarning
from hf_diloco.monitoring.result import kept_model_lines
from hf_diloco.monitoring.status import show_status
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.ancestry import Ancestry, Fork
from hf_diloco.protocol.messages import WeightsId
from hf_diloco.storage import events, retention
from hf_diloco.storage.checkpoint import checkpoints_by_step
from hf_diloco.storage.evaluated import stored_weights
from hf_diloco.storage.mirror.ownership import claim_mirror
from hf_diloco.storage.mirror.store import open_mirror
from hf_diloco.storage.mirror.upload import Uploader
from hf_diloco.storage.rollback import keep_as_hourly
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.run_totals import Evaluation
from hf_diloco.storage.saved_run import latest_run, run_at_step
from hf_diloco.storage.script_results import ScriptResults, ScriptScore
from hf_diloco.storage.spike_checkpoint import give_way_on_full_disk
from hf_diloco.storage.status_file import KeptModel, Status, write_status
from hf_diloco.syncer.history.best_models import BestModels
from hf_diloco.syncer.history.checkpointing import Checkpointer
from hf_diloco.syncer.history.continuation import extended
from hf_diloco.syncer.history.restore import restore_if_empty
from hf_diloco.syncer.history.resumption import Resumption
from hf_diloco.syncer.history.spike_watch import SpikeWatch
from hf_diloco.syncer.learners.evaluation import EvaluationSchedule
from hf_diloco.syncer.learners.script_evaluation import ScriptEvaluations
from hf_diloco.syncer.status.scores import best_model_lines

pytestmark = pytest.mark.fast


class EvaluatedRun(MadeUpRun):
    def __init__(self, path):
        super().__init__(path, keep_checkpoints=1)
        self.models = BestModels(self.directory)
        self.stored_facts = {}

    def facts(self, step=None):
        return replace(super().facts(step), **self.stored_facts)

    def advance(self):
        """Merge each fragment, and return the weights."""
        self.merge(3)
        return WeightsId.of_fragments([version.outer_step for version in self.state.versions], self.state.digests)

    def select(self, weights, **fields):
        results = self.stored_facts["script_results"] = ScriptResults(best=(ScriptScore(weights=weights, **fields),))
        self.models.keep_selected(results)

    def kept_after_save(self):
        self.saver.evaluated = self.models.wanted
        self.save()
        self.models.refresh()
        return list(checkpoints_by_step(self.directory.evaluated))


@pytest.fixture
def run(tmp_path):
    run = EvaluatedRun(tmp_path / "run")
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
    run.stored_facts = {"ancestry": Ancestry("run", (Fork("restore", "run", outer_step=3, incarnation=2),))}
    run.save()
    kept = run.models.find(WeightsId(step, "other", incarnation))
    assert kept == KeptModel(checkpoint_step=9, is_exact=False, steps_ahead=num_steps)


def test_better_score_of_weights_that_a_restore_has_lost_releases_no_best_model(run):
    run.models = BestModels(run.directory, Fork("restore", "run", outer_step=6, incarnation=2))
    scripts = ScriptEvaluations(ScriptResults(), {}, run.tape, Mock(), run.models, incarnation=2)
    scripts.join(0, Mock(host="host"))

    def report(loss, weights):
        score = ms.Score(9, None, "global", loss, "loss", loss, checkpoint=f"/out/{loss}", weights=weights)
        scripts.observe(0, ms.ScriptEvaluated(latest=score, best=score))
        return run.kept_after_save()

    assert report(4.0, run.advance()._replace(incarnation=1)) == [3]
    mirrored = run.advance()._replace(incarnation=1)
    run.kept_after_save()
    assert report(1.0, WeightsId(8, "lost", incarnation=1)) == [3]
    (warning,) = scripts.results.warnings
    assert "saved it to /out/1.0 on host" in warning
    # The lost score keeps out neither a model that the mirror had, nor one of the retry.
    assert report(3.0, mirrored) == [6]
    assert report(2.0, run.advance()._replace(incarnation=2)) == [9]


@pytest.mark.parametrize(("digests", "num_recorded"), [((), 0), (("of the saved model",), 1)])
def test_loss_of_weights_that_a_restore_has_lost_is_not_recorded(run, digests, num_recorded):
    ledger = Mock(evaluations=[], account=lambda _: SimpleNamespace(stage=""))
    schedule = EvaluationSchedule(Mock(), Mock(), run.tape, ledger, 0)
    schedule.record(0, ms.Evaluated(outer_step=9, loss=1.0, score=1.0, digests=digests), 9, is_lost=True)
    assert len(ledger.evaluations) == num_recorded


def test_retry_after_a_rollback_does_not_replace_the_checkpoint_of_a_local_model(run):
    run.advance()
    run.select(WeightsId(6, incarnation=1))
    assert run.kept_after_save() == [3]
    run.stored_facts = {"ancestry": Ancestry("run", (Fork("rollback", "run", outer_step=3, incarnation=2),))}
    run.merge(1)
    assert run.kept_after_save() == [3]


def test_full_disk_deletes_no_best_model(run, monkeypatch):
    run.select(best := run.advance())
    run.kept_after_save()
    run.advance()
    run.kept_after_save()
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=0))
    spikes = SpikeWatch(run.run_spec.config, run.tape, run.directory)
    Checkpointer(run.saver, Mock(), run.state, run.tape, run.facts, spikes=spikes, best_models=run.models).make_room()
    assert run_at_step(run.directory, 3).checkpoint.path.parent == run.directory.evaluated
    # The checkpoint from before a spike gives way, unless it is the only copy of a best model.
    run.directory.evaluated.rename(run.directory.before_spike)
    assert give_way_on_full_disk(run.directory, [best]) is None
    assert "step 3" in give_way_on_full_disk(run.directory, [])


def test_best_model_that_cannot_be_linked_is_neither_pruned_nor_left_out_of_the_mirror(run, tmp_path, monkeypatch):
    monkeypatch.setattr(retention, "link_tree", Mock(side_effect=OSError("No space left on device")))
    run.select(best := run.advance())
    for _ in range(3):
        assert run.kept_after_save() == []
        run.advance()
    assert run.on_disk() == ["step-00000003", "step-00000009"]
    monkeypatch.undo()
    store = open_mirror(run.directory, str(tmp_path / "mirror"))
    claim_mirror(store, run.directory)
    uploader = Uploader(store, run.directory)
    uploader.upload(run.directory.checkpoints / "step-00000009", 9, run.tape.size_bytes)
    assert "evaluated/step-00000003/checkpoint.json" in uploader.newest.files
    assert run.models.find(best).is_exact


def test_later_merges_of_the_same_step_do_not_replace_a_best_model(run):
    best = run.advance()
    run.save()
    weights = run_at_step(run.directory, 3).tensors()["w"].clone()
    run.select(best)
    run.saver.evaluated = run.models.wanted
    last = run.advance()
    run.save(step=3)
    assert run.models.find(best) == KeptModel(checkpoint_step=3, is_exact=True, steps_ahead=0)
    assert torch.equal(run_at_step(run.directory, 3).tensors()["w"], weights)
    run.select(last)
    run.models.uncover()
    assert run.models.find(last).is_exact
    assert not torch.equal(run_at_step(run.directory, 3).tensors()["w"], weights)


def save_two_best_models_of_step_3(run):
    """Give two stages their lowest losses with different weights, and return the parameters of each."""
    evaluations, parameters = [], {}
    for stage in ("first", "second"):
        run.models.begin_evaluation(0, weights := run.advance())
        run.saver.evaluated = run.models.wanted
        evaluations.append(Evaluation(3, 1.0, 1.0, stage=stage, weights=weights))
        run.stored_facts["evaluations"] = list(evaluations)
        run.save(step=3)
        run.models.keep_lowest(evaluations)
        parameters[weights] = latest_run(run.directory).tensors()["w"].clone()
    return parameters


def assert_can_export(directory, parameters):
    for weights, expected in parameters.items():
        kept = BestModels(directory).find(weights)
        assert kept.is_exact
        assert torch.equal(run_at_step(directory, kept.checkpoint_step, kept.digest).tensors()["w"], expected)


def test_best_models_of_the_same_step_are_both_kept_and_mirrored(run, tmp_path):
    parameters = save_two_best_models_of_step_3(run)
    run.advance()
    run.save(step=3)
    assert_can_export(run.directory, parameters)
    store = open_mirror(run.directory, str(tmp_path / "mirror"))
    claim_mirror(store, run.directory)
    Uploader(store, run.directory).upload(run.directory.checkpoints / "step-00000003", 3, run.tape.size_bytes)
    restore_if_empty(restored := RunDirectory(tmp_path / "restored"), str(tmp_path / "mirror"))
    assert_can_export(restored, parameters)


def test_advice_names_the_weights_only_while_the_step_leads_to_another_model(run):
    _, second = save_two_best_models_of_step_3(run)
    run.models.describe(status := Status())
    commands = [shlex.split(line.rpartition(": ")[2]) for line in kept_model_lines(status, run.directory.path)[1::2]]
    assert [one[4:] for one in commands] == [["--checkpoint", "3", "--weights", second.digest], ["--checkpoint", "3"]]
    with pytest.raises(ConfigError, match="no checkpoint for step 3 with the weights other"):
        run_at_step(run.directory, 3, "other")
    run.models.keep_lowest(run.stored_facts["evaluations"][1:])
    run.advance()
    run.kept_after_save()
    assert [path.name for path in run.directory.evaluated.iterdir()] == ["step-00000003"]
    assert run.models.find(second) == KeptModel(checkpoint_step=3, is_exact=True, steps_ahead=0)


def test_rollback_to_the_step_of_two_best_models_keeps_both(run):
    parameters = save_two_best_models_of_step_3(run)
    (variant,) = run.directory.evaluated.glob("step-*-*")
    shutil.rmtree(variant)  # The syncer died before it had linked the checkpoint.
    Resumption(run.run_spec.config, run.directory, 3).begin(run.tape)
    assert_can_export(run.directory, parameters)


def test_rollback_to_an_earlier_step_archives_both_best_models(run):
    run.save()
    keep_as_hourly(run.directory, run.directory.checkpoints / "step-00000000")
    save_two_best_models_of_step_3(run)
    Resumption(run.run_spec.config, run.directory, 0).begin(run.tape)
    assert stored_weights(run.directory.evaluated) == []
    assert len(list((run.directory.gone_back / "evaluated").iterdir())) == 2


def test_extension_remembers_the_evaluation_of_the_final_model(run):
    weights = run.advance()
    run.save()
    run.tape.record(events.Evaluation(learner_id=0, outer_step=3, loss=1.0, score=1.0, weights=weights))
    base = extended(run.directory, latest_run(run.directory), run.run_spec)
    assert base.best_weights(base.history(run.directory.tape)) == (weights,)


def test_extension_expects_no_learner_that_a_rollback_or_a_branch_has_dismissed(run):
    accounts = [{"learner_id": learner_id} for learner_id in (0, 1, 100, 101)]
    run.stored_facts = {"accounts": accounts, "known_learners": [100], "gone_learners": [101], "final": True}
    run.save()
    assert extended(run.directory, latest_run(run.directory), run.run_spec).facts.known_learners == [100, 101]


def test_each_stage_keeps_its_lowest_loss(run):
    evaluations = []
    for stage, loss in [("easy", 1.0), ("easy", 2.0), ("hard", 4.0), ("hard", 3.0), ("hard", 5.0)]:
        evaluations.append(Evaluation(run.step + 3, loss, loss, stage=stage, weights=run.advance()))
        run.models.keep_lowest(evaluations)
        kept = run.kept_after_save()
    assert kept == [3, 12]
    run.models.describe(status := Status())
    lines = kept_model_lines(status, run.directory.path)
    assert lines[::2] == ["Lowest loss: 3.0000 at step 12", "Lowest loss of another stage: 1.0000 at step 3"]
    assert [line.rpartition("--checkpoint ")[2] for line in lines[1::2]] == ["12", "3"]


@pytest.mark.parametrize(("target", "is_kept"), [(6, True), (3, False)])
def test_rollback_keeps_a_best_model_whose_score_arrived_after_the_target(run, target, is_kept):
    run.advance()
    run.save()
    keep_as_hourly(run.directory, run.directory.checkpoints / "step-00000003")
    run.models.begin_evaluation(0, best := run.advance())
    run.kept_after_save()
    run.select(best, global_step=8, checkpoint="/out/checkpoint-8")
    run.stored_facts["evaluations"] = [Evaluation(8, 1.0, 1.0, weights=best)]
    run.advance()
    run.kept_after_save()
    resumption = Resumption(run.run_spec.config, run.directory, target)
    facts = resumption.begin(run.tape).facts
    assert [one.weights for one in (*facts.script_results.best, *facts.evaluations)] == [best, best] * is_kept
    assert not any(one.checkpoint for one in facts.script_results.best), "its learner sets it aside"
    (found,) = run.directory.path.glob("**/evaluated/step-00000006*")
    assert found.is_relative_to(run.directory.gone_back) != is_kept


def test_resume_from_an_older_checkpoint_keeps_a_later_best_model(run):
    run.advance()
    run.save()
    keep_as_hourly(run.directory, run.directory.checkpoints / "step-00000003")
    run.select(best := run.advance())
    run.tape.record(events.BestCheckpoint(host="", output_dir="", score=ScriptScore(value=1.0, weights=best)))
    run.kept_after_save()
    (run.directory.checkpoints / "step-00000006" / "checkpoint.json").unlink()
    with pytest.warns(DiLoCoWarning, match="Falling back"):
        resumption = Resumption(run.run_spec.config, run.directory)
    assert resumption.begin(run.tape).facts.outer_step == 3
    assert list(checkpoints_by_step(run.directory.evaluated)) == [6]


@pytest.mark.parametrize(
    ("facts", "differs"),
    [
        ({"changed_at": {"norm.running_mean": 0}}, True),
        ({"changed_at": {"norm.running_mean": 3}, "final": True}, False),
        ({"changed_at": {OPTIMIZER_SUMMARY: 3}}, False),
    ],
)
def test_advice_admits_that_the_learner_has_evaluated_with_other_buffers(run, facts, differs):
    run.select(run.advance(), checkpoint="/out/best")
    run.stored_facts |= facts
    run.kept_after_save()
    run.models.describe(status := Status(script_results=run.stored_facts["script_results"]))
    text = " ".join(best_model_lines(status, run.directory.path))
    assert "the evaluated weights" in text
    assert ("batch norm statistics" in text) == ("/out/best" in text) == differs


def test_status_of_a_crashed_run_gives_the_command_that_exports_its_best_model(run, monkeypatch, capsys):
    run.select(run.advance())
    run.kept_after_save()
    run.models.describe(status := Status(state="training", script_results=run.stored_facts["script_results"]))
    write_status(run.directory.status, status.to_dict())
    monkeypatch.setattr(os, "kill", Mock(side_effect=ProcessLookupError))
    show_status(str(run.directory.path))
    assert re.search("hf-diloco export .* --checkpoint 3\n.*To resume", capsys.readouterr().err)
