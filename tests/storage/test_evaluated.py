"""Tests which checkpoints the syncer keeps for evaluated models."""

import os
import re
import shlex
import shutil
from dataclasses import replace
from unittest.mock import Mock

import pytest
import torch
from made_up_run import MadeUpRun

from hf_diloco.cli.commands.branch import branch
from hf_diloco.core.auxiliary import OPTIMIZER_SUMMARY
from hf_diloco.errors import ConfigError, DiLoCoWarning
from hf_diloco.protocol.ancestry import Ancestry
from hf_diloco.protocol.messages import WeightsId
from hf_diloco.storage import evaluated, events
from hf_diloco.storage.catalog.catalog import Catalog
from hf_diloco.storage.catalog.scores import Scores, ScriptScore, periodic_score
from hf_diloco.storage.checkpoint import checkpoints_by_step
from hf_diloco.storage.evaluated import stored_in, stored_weights
from hf_diloco.storage.files import NotWrittenError
from hf_diloco.storage.mirror.ownership import claim_mirror
from hf_diloco.storage.mirror.store import open_mirror
from hf_diloco.storage.mirror.upload import Uploader
from hf_diloco.storage.rollback import keep_as_hourly
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.saved_run import latest_run, run_at_step
from hf_diloco.storage.status_file import KeptModel, Status, write_status
from hf_diloco.syncer.history.continuation import extended, rolled_back
from hf_diloco.syncer.history.restore import restore_if_empty
from hf_diloco.syncer.history.resumption import Resumption
from hf_diloco.syncer.monitoring.result import kept_model_lines
from hf_diloco.syncer.monitoring.status import show_status
from hf_diloco.syncer.status.offers import describe_catalog
from hf_diloco.syncer.status.scores import best_model_lines

pytestmark = pytest.mark.fast


class EvaluatedRun(MadeUpRun):
    def __init__(self, path):
        super().__init__(path, keep_checkpoints=1)
        self.catalog = Catalog(Scores(), Ancestry(), ())
        self.stored_facts = {}

    def facts(self, step=None):
        written_for = self.catalog.begin_checkpoint()
        self.saver.evaluated = self.catalog.wanted
        return replace(super().facts(step), scores=self.catalog.scores, written_for=written_for, **self.stored_facts)

    def advance(self):
        """Merge each fragment, and return the weights."""
        self.merge(3)
        weights = WeightsId.of_fragments([version.outer_step for version in self.state.versions], self.state.digests)
        self.catalog.advance(weights.step, 3)
        return weights._replace(incarnation=1)

    def select(self, weights, value=1.0, **fields):
        score = ScriptScore(weights=weights, metric="loss", value=value, **{"global_step": self.step, **fields})
        self.catalog.update(self.catalog.scores.with_entry(score))
        return score

    def kept_after_save(self, step=None):
        self.save(step)
        self.catalog.end_checkpoint(stored_in(self.directory))
        return list(checkpoints_by_step(self.directory.evaluated))

    def status(self, **fields):
        describe_catalog(status := Status(**fields), self.catalog)
        return status


@pytest.fixture
def run(tmp_path):
    run = EvaluatedRun(tmp_path / "run")
    yield run
    run.tape.close()


def test_checkpoint_names_the_evaluation_that_it_was_written_for(run):
    best = run.advance()
    run.catalog.begin_evaluation(0, best)
    run.advance()
    assert run.kept_after_save() == [6]
    run.tape.record(events.Evaluation(learner_id=0, outer_step=6, loss=1.0, score=1.0, weights=best))
    describe_catalog(status := Status(), Resumption(run.run_spec.config, run.directory).catalog)
    assert status.lowest_losses[0].kept == KeptModel(checkpoint_step=6, is_exact=False, steps_ahead=3)


def test_best_model_that_cannot_be_linked_is_not_pruned(run, monkeypatch):
    monkeypatch.setattr(evaluated, "link_tree", Mock(side_effect=OSError("No space left on device")))
    run.select(run.advance())
    for _ in range(2):
        with pytest.raises(NotWrittenError, match="No space left"):
            run.save()
        run.catalog.end_checkpoint(stored_in(run.directory))
        run.advance()
    assert run.on_disk() == ["step-00000003"]
    monkeypatch.undo()
    assert (run.kept_after_save(), run.on_disk()) == ([3], ["step-00000009"])


def test_later_merges_of_the_same_step_do_not_replace_a_best_model(run):
    best = run.advance()
    run.kept_after_save()
    weights = run_at_step(run.directory, 3).tensors()["w"].clone()
    run.select(best)
    run.advance()
    run.kept_after_save(step=3)
    assert run.status().kept_models[""] == KeptModel(checkpoint_step=3, is_exact=True, steps_ahead=0)
    assert torch.equal(run_at_step(run.directory, 3).tensors()["w"], weights)


def save_two_best_models_of_step_3(run):
    """Give two stages their lowest losses with different weights, and return the parameters of each by digest."""
    parameters = {}
    for stage in ("first", "second"):
        weights = run.advance()
        run.catalog.update(run.catalog.scores.with_evaluation(periodic_score(3, 1.0, 1.0, (), stage, weights)))
        run.kept_after_save(step=3)
        parameters[weights.digest] = latest_run(run.directory).tensors()["w"].clone()
    return parameters


def assert_can_export(directory, parameters):
    describe_catalog(status := Status(), latest_run(directory).catalog())
    for lowest, expected in zip(reversed(status.lowest_losses), parameters.values(), strict=True):
        assert lowest.kept.is_exact
        assert torch.equal(run_at_step(directory, lowest.checkpoint_step, lowest.kept.digest).tensors()["w"], expected)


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
    lines = kept_model_lines(run.status(), run.directory.path)
    commands = [shlex.split(line.rpartition(": ")[2]) for line in lines[1::2]]
    assert [one[4:] for one in commands] == [["--checkpoint", "3", "--weights", second], ["--checkpoint", "3"]]
    with pytest.raises(ConfigError, match="no checkpoint for step 3 with the weights other"):
        run_at_step(run.directory, 3, "other")


@pytest.mark.parametrize("choice", [None, 0, 1])
def test_rollback_to_the_step_of_two_best_models_takes_the_named_one_and_keeps_both(run, choice):
    parameters = save_two_best_models_of_step_3(run)
    digest, expected = list(parameters.items())[choice or 0]
    resumption = Resumption(run.run_spec.config, run.directory, 3, weights=None if choice is None else digest)
    resumption.begin(run.tape)
    assert torch.equal(latest_run(run.directory).tensors()["w"], expected)
    assert all(one in " ".join(resumption.warnings) for one in parameters) == (choice is None)
    assert_can_export(run.directory, parameters)


def test_rollback_keeps_a_best_model_that_its_base_replaces(run):
    parameters = save_two_best_models_of_step_3(run)
    (variant,) = run.directory.evaluated.glob("step-*-*")
    shutil.rmtree(variant)  # The syncer died before it had linked the checkpoint.
    Resumption(run.run_spec.config, run.directory, 3).begin(run.tape)
    assert_can_export(run.directory, parameters)


@pytest.mark.parametrize("choice", [None, 1])
def test_branch_takes_the_named_one_of_two_best_models_and_inherits_no_score(run, tmp_path, capsys, choice):
    parameters = save_two_best_models_of_step_3(run)
    run.directory.write_config(run.run_spec.config)
    digest, expected = list(parameters.items())[choice or 0]
    branch(run.directory.path, tmp_path / "branch", 3, weights=choice and digest)
    base = latest_run(RunDirectory(tmp_path / "branch"))
    assert torch.equal(base.tensors()["w"], expected)
    assert ("--weights" in capsys.readouterr().err) == (choice is None)
    assert base.facts.scores == Scores()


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
    assert extended(run.directory, latest_run(run.directory), run.run_spec).catalog().wanted == (weights,)


def test_extension_expects_no_learner_that_a_rollback_or_a_branch_has_dismissed(run):
    accounts = [{"learner_id": learner_id} for learner_id in (0, 1, 100, 101)]
    run.stored_facts = {"accounts": accounts, "known_learners": [100], "gone_learners": [101], "final": True}
    run.save()
    assert extended(run.directory, latest_run(run.directory), run.run_spec).facts.known_learners == [100, 101]


def test_reopened_run_does_not_count_a_learner_that_left_before_the_end(run):
    accounts = [{"learner_id": learner_id} for learner_id in range(4)]
    learners = {"known_learners": [0, 2, 3], "gone_learners": [1], "replaced_learners": (0,)}
    run.stored_facts = {"accounts": accounts, "final": True, **learners}
    run.save()
    for learner_id in (2, 3):
        run.tape.record(events.Leave(learner_id=learner_id, reason="the run is over", for_good=True))
    final = latest_run(run.directory)
    facts = extended(run.directory, final, run.run_spec).facts
    assert (facts.known_learners, facts.replaced_learners) == ([0, 1, 2, 3], (0, 1))
    assert rolled_back(run.directory, final, final, skips_data=False).facts.replaced_learners == (0, 1)


@pytest.mark.parametrize(("target", "is_kept"), [(6, True), (3, False)])
def test_rollback_keeps_a_best_model_whose_score_arrived_after_the_target(run, target, is_kept):
    run.advance()
    run.save()
    keep_as_hourly(run.directory, run.directory.checkpoints / "step-00000003")
    run.catalog.begin_evaluation(0, best := run.advance())
    run.kept_after_save()
    run.select(best, global_step=8, checkpoint="/out/checkpoint-8")
    run.catalog.update(run.catalog.scores.with_evaluation(periodic_score(8, 1.0, 1.0, (), "", best)))
    run.advance()
    run.kept_after_save()
    resumption = Resumption(run.run_spec.config, run.directory, target)
    resumption.begin(run.tape)
    offered = [one.score for one in resumption.catalog.offers]
    assert [one.weights for one in offered] == [best, best] * is_kept
    assert not any(one.checkpoint for one in offered), "its learner sets it aside"
    (found,) = run.directory.path.glob("**/evaluated/step-00000006*")
    assert found.is_relative_to(run.directory.gone_back) != is_kept


def test_rollback_keeps_a_best_model_whose_merges_are_later_than_the_step_of_its_checkpoint(run):
    run.advance()
    best = run.select(run.advance())
    run.kept_after_save(step=3)
    assert [one.score for one in Resumption(run.run_spec.config, run.directory, 3).catalog.offers] == [best]


def test_resume_from_an_older_checkpoint_keeps_a_later_best_model(run):
    run.advance()
    run.save()
    keep_as_hourly(run.directory, run.directory.checkpoints / "step-00000003")
    run.tape.record(events.BestCheckpoint(host="", output_dir="", score=run.select(run.advance())))
    run.kept_after_save()
    (run.directory.checkpoints / "step-00000006" / "checkpoint.json").unlink()
    with pytest.warns(DiLoCoWarning, match="Falling back"):
        resumption = Resumption(run.run_spec.config, run.directory)
    assert resumption.begin(run.tape).facts.outer_step == 3
    assert [one.checkpoint.path for one in resumption.catalog.offers] == [run.directory.evaluated / "step-00000006"]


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
    text = " ".join(best_model_lines(run.status(), run.directory.path))
    assert "the evaluated weights" in text
    assert ("batch norm statistics" in text) == ("/out/best" in text) == differs


def test_status_of_a_crashed_run_gives_the_command_that_exports_its_best_model(run, monkeypatch, capsys):
    run.select(run.advance())
    run.kept_after_save()
    write_status(run.directory.status, run.status(state="training").to_dict())
    monkeypatch.setattr(os, "kill", Mock(side_effect=ProcessLookupError))
    show_status(str(run.directory.path))
    assert re.search("hf-diloco export .* --checkpoint 3\n.*To resume", capsys.readouterr().err)
