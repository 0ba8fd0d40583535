"""Tests that evaluated weights are rebuilt from an earlier checkpoint and the journal."""

import pytest
import torch
from test_evaluated import EvaluatedRun

from hf_diloco.errors import ConfigError
from hf_diloco.protocol.messages import WeightsId
from hf_diloco.storage import events
from hf_diloco.storage.catalog.catalog import source_of
from hf_diloco.storage.checkpoint import checkpoints_by_step
from hf_diloco.storage.evaluated import stored_in
from hf_diloco.storage.saved_run import latest_run, run_at_step
from hf_diloco.storage.status_file import write_status
from hf_diloco.syncer.history.continuation import rolled_back
from hf_diloco.syncer.history.resumption import Resumption

pytestmark = pytest.mark.fast


class RebuildingRun(EvaluatedRun):
    """Keeps one checkpoint, and no more of the journal than it needs."""

    def facts(self, step=None):
        self.tape.flush()
        self.stored_facts = {"num_merges": self.step}
        return super().facts(step)

    def held(self):
        """Merge each fragment, and return the name and the parameters of the model that a learner then holds."""
        weights = self.advance()
        steps = tuple(version.outer_step for version in self.state.versions)
        return weights._replace(fragment_steps=steps), self.state.tensors()["w"]

    def train_and_save(self, num_checkpoints=1):
        for _ in range(num_checkpoints):
            for _ in range(10):
                self.advance()
            self.save()
            self.catalog.end_checkpoint(stored_in(self.directory), is_written=True)

    def best(self):
        kept = self.status().kept_models[""]
        assert kept.is_exact
        return run_at_step(self.directory, kept.named_step, kept.digest)


@pytest.fixture
def run(tmp_path):
    run = RebuildingRun(tmp_path / "run")
    run.train_and_save()
    yield run
    run.tape.close()


def test_weights_outlast_the_checkpoints_of_a_long_evaluation(run):
    weights, parameters = run.held()
    run.catalog.begin_evaluation(0, weights)
    assert run.catalog.due == ()
    run.train_and_save(5)
    assert list(checkpoints_by_step(run.directory.journal)) == [30, 153, 183]
    run.select(weights)
    run.catalog.end_evaluation(0)
    assert run.catalog.due == (weights,)
    run.train_and_save()
    assert torch.equal(run.best().tensors()["w"], parameters)
    assert list(checkpoints_by_step(run.directory.evaluated)) == [33]
    assert list(checkpoints_by_step(run.directory.journal)) == [183, 213]


def test_step_of_the_evaluation_leads_to_that_of_its_weights(run):
    run.select(run.held()[0], global_step=35)
    run.train_and_save()
    write_status(run.directory.status, run.status(state="training").to_dict())
    with pytest.raises(ConfigError, match=r"no checkpoint for step 35\. .* The one for the best model is 33\.$"):
        run_at_step(run.directory, 35)


def test_worse_score_costs_no_checkpoint(run):
    run.select(run.held()[0], 1.0)
    run.train_and_save()
    run.select(run.held()[0], 2.0)
    assert run.catalog.due == ()


def test_fragments_of_different_ages_are_rebuilt(run):
    run.advance()
    steps, digests, first = [33, 0, 0], [run.state.digests[0], "", ""], run.state.published[0].clone()
    run.advance()
    steps[1:], digests[1:] = [34, 35], run.state.digests[1:]
    expected = [first, *(one.clone() for one in run.state.published[1:])]
    run.select(WeightsId.of_fragments(steps, digests)._replace(incarnation=1, fragment_steps=tuple(steps)))
    run.train_and_save()
    assert all(torch.equal(run.best().fragment(index).tensors["published"], expected[index]) for index in range(3))


def test_score_is_enough_after_a_crash(run):
    weights, parameters = run.held()
    run.advance()
    score = run.select(weights)
    run.tape.record(events.BestCheckpoint(host="", output_dir="", score=score), durable=True)
    run.catalog = Resumption(run.run_spec.config, run.directory).catalog
    run.train_and_save()
    assert torch.equal(run.best().tensors()["w"], parameters)


def test_rollback_counts_only_the_merges_of_the_rebuilt_weights(run):
    run.select(run.held()[0])
    run.train_and_save()
    base = rolled_back(run.directory, latest_run(run.directory), run.best(), skips_data=False)
    assert (base.facts.outer_step, base.facts.num_merges) == (33, 33)


def test_later_weights_can_be_rebuilt_from_the_target_of_a_rollback(run):
    run.select(run.held()[0])
    later, _ = run.held()
    run.train_and_save()
    assert source_of(later, stored_in(run.directory)) is None
    base = rolled_back(run.directory, latest_run(run.directory), run.best(), skips_data=False).commit()
    assert source_of(later, stored_in(run.directory)).path == base.checkpoint.path


def test_damaged_journal_keeps_the_earlier_best_model(run):
    weights, parameters = run.held()
    run.select(weights, 2.0)
    run.train_and_save()
    weights, _ = run.held()
    journal = checkpoints_by_step(run.directory.journal)[63]
    journal.write_bytes(bytes(journal.stat().st_size))
    lost = run.select(weights, 1.0)
    run.train_and_save(2)
    assert (run.catalog.lost, run.catalog.due) == ([lost], ())
    assert torch.equal(run.best().tensors()["w"], parameters)
    assert list(checkpoints_by_step(run.directory.evaluated)) == [33]
