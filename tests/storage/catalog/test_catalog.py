"""Tests when the catalog keeps, offers and releases a model, and how the summary names it."""

import math
from pathlib import Path

import pytest

from hf_diloco.protocol.ancestry import Ancestry, Fork
from hf_diloco.protocol.messages import WeightsId
from hf_diloco.storage.catalog.catalog import Catalog, StoredWeights, checkpoint_of
from hf_diloco.storage.catalog.scores import Scores, ScriptScore, periodic_score
from hf_diloco.storage.checkpoint import step_name
from hf_diloco.storage.migrations.scores import scores_in, with_stand_ins
from hf_diloco.storage.status_file import KeptModel, ScriptResults, Status
from hf_diloco.syncer.monitoring.result import kept_model_lines, selection_lines
from hf_diloco.syncer.status.offers import describe_catalog
from hf_diloco.syncer.status.scores import best_model_lines

pytestmark = pytest.mark.fast

INTERVAL_STEPS = 2


def weights_at(step, incarnation=1):
    return WeightsId(step, f"digest {step}/{incarnation}", incarnation)


def checkpoint_at(step, written_for=(), incarnation=1):
    return StoredWeights(step, Path(step_name(step)), weights_at(step, incarnation), written_for)


def score_of(loss, weights=None, stage="first", **fields):
    fields = {"host": "a", "checkpoint": f"/out/{loss}", "global_step": weights.step if weights else 0, **fields}
    return ScriptScore(**fields, metric="loss", value=loss, stage=stage, weights=weights)


class Run:
    """A catalog with a disk that keeps the newest checkpoint and the wanted ones."""

    def __init__(self, scores=None, forks=(), disk=()):
        self.catalog, self.step = Catalog(scores or Scores(), Ancestry("run", forks), disk), 0
        self.incarnation = 1 + len(forks)

    def reach(self, step):
        self.step = step
        self.catalog.advance(step, INTERVAL_STEPS)
        return weights_at(step, self.incarnation)

    def write(self, *, is_last=False):
        new = checkpoint_at(self.step, self.catalog.begin_checkpoint(is_last=is_last), self.incarnation)
        protected = [checkpoint_of(one, self.catalog.stored) for one in self.catalog.wanted]
        self.catalog.end_checkpoint([*(one for one in self.catalog.stored if one in protected), new])

    def report(self, *scores):
        for score in scores:
            self.catalog.update(self.catalog.scores.with_recent(score).with_entry(score), score.weights)

    def evaluate(self, step, loss, stage=""):
        """Evaluate for --eval-every, and write the checkpoint meanwhile."""
        self.catalog.begin_evaluation(0, weights := self.reach(step))
        self.write()
        self.catalog.update(self.catalog.scores.with_evaluation(periodic_score(step, loss, loss, (), stage, weights)))
        self.catalog.end_evaluation(0)

    @property
    def offered(self):
        return [(one.score.cost, one.checkpoint and one.checkpoint.outer_step) for one in self.catalog.offers]

    @property
    def lost(self):
        return [one.cost for one in self.catalog.lost]

    def status(self, **fields):
        describe_catalog(status := Status(**fields), self.catalog)
        return status


@pytest.fixture
def run():
    return Run()


def test_model_is_released_only_when_the_better_one_is_on_disk(run):
    run.report(score_of(2.0, first := run.reach(2)))
    run.write()
    run.report(score_of(1.0, second := run.reach(4)))
    run.catalog.begin_checkpoint()
    run.catalog.end_checkpoint([checkpoint_at(2)])  # The write has failed.
    run.reach(5)
    assert (run.offered, run.catalog.wanted, run.catalog.due) == ([(2.0, 2)], (first, second), (second,))
    run.write()
    assert (run.offered, run.lost, run.catalog.due) == ([(1.0, 5)], [], ())
    assert run.catalog.wanted == (weights_at(5),)
    assert run.status().kept_models["first"] == KeptModel(checkpoint_step=5, is_exact=False, steps_ahead=1)


def test_stand_in_does_not_release_an_exact_model_that_is_nearer(run):
    run.report(score_of(2.0, first := run.reach(2)))
    run.write()
    run.report(score_of(1.0, run.reach(4)))
    run.reach(7)
    run.write()
    for catalog in (run.catalog, Run(run.catalog.scores, disk=run.catalog.stored).catalog):
        assert ([one.score.cost for one in catalog.offers], catalog.wanted) == ([2.0], (first,))
    run.write()
    assert (run.offered, run.lost, run.catalog.due) == ([(2.0, 2)], [1.0], ())
    run.report(score_of(1.5, run.reach(20)))
    run.reach(30)
    run.write()
    assert run.offered == [(1.5, 30)]


def test_checkpoint_that_the_writer_may_delete_releases_no_model(run):
    run.report(score_of(2.0, run.reach(2)))
    run.write()
    better = run.reach(4)
    run.write()
    run.catalog.begin_checkpoint()
    run.report(score_of(1.0, better))
    assert run.offered == [(2.0, 2)]


@pytest.mark.parametrize("forks", [(), (Fork("restore", "run", outer_step=2, incarnation=2),)])
def test_lost_score_is_named_and_neither_replaces_nor_keeps_out_a_model(forks):
    run = Run(Scores().with_entry(score_of(3.0, weights_at(2))), forks, [checkpoint_at(2)])
    run.reach(9 if forks else 30)
    run.report(score_of(1.0, weights_at(8)))
    run.write()
    assert (run.offered, run.lost) == ([(3.0, 2)], [1.0])
    best, command, lost = kept_model_lines(run.status(), Path("run"))
    assert ("loss 3.0000" in best, command[-14:]) == (True, "--checkpoint 2")
    assert "scored better: loss 1.0000" in lost
    assert lost.endswith("The script saved it to /out/1.0 on a.")
    run.report(score_of(2.0, run.reach(32)))
    run.write()
    assert (run.offered, run.lost) == ([(2.0, 32)], [1.0])


@pytest.mark.parametrize(("next_step", "offered", "lost"), [(6, [(1.0, 6)], []), (60, [], [1.0])])
def test_local_model_gets_a_checkpoint_unless_the_merges_jump_past_it(run, next_step, offered, lost):
    run.reach(2)
    run.report(score_of(1.0, WeightsId(4, incarnation=1), checkpoint=""))
    assert (run.catalog.due, run.lost) == ((), [])
    run.reach(next_step)
    run.write()
    assert (run.offered, run.lost) == (offered, lost)


def test_local_model_is_not_lost_by_a_long_evaluation(run):
    run.reach(50)
    run.report(score_of(1.0, weights := WeightsId(4, incarnation=1)))
    assert run.catalog.due == (weights,)


def test_scores_that_keep_improving_ahead_of_the_merges_still_get_checkpoints(run):
    for step in range(1, 100):
        run.reach(step)
        run.report(score_of(100.0 - step, WeightsId(step + 5, incarnation=1)))
        if run.catalog.due:
            run.write()
        assert len(run.catalog.scores.entries) <= 3
    assert run.offered[0][1] > 90


@pytest.mark.parametrize(("step", "offered", "lost"), [(12, [(1.0, 10)], []), (60, [], [1.0])])
def test_last_checkpoint_stands_for_a_local_model_only_within_reach(run, step, offered, lost):
    run.reach(10)
    run.report(score_of(1.0, WeightsId(step, incarnation=1), checkpoint=""))
    run.write(is_last=True)
    run.catalog.close()
    assert (run.offered, run.lost) == (offered, lost)


def test_overlapping_evaluations_hold_a_bounded_number_of_checkpoints(run):
    for learner_id in range(3):
        run.catalog.begin_evaluation(learner_id, weights := run.reach(2 + learner_id))
        assert run.catalog.due == ((weights,) if learner_id < 2 else ())
        if run.catalog.due:
            run.write()
    run.catalog.end_evaluation(0)
    assert run.catalog.due == (weights,)


@pytest.mark.parametrize(("step", "offered", "lost"), [(2, [(1.0, 2)], []), (3, [], [1.0])])
def test_score_of_an_abandoned_evaluation_gets_no_later_checkpoint(run, step, offered, lost):
    run.catalog.begin_evaluation(0, weights := run.reach(2))
    run.catalog.end_evaluation(0)
    run.reach(step)
    run.report(score_of(1.0, weights, checkpoint=""))
    run.write()
    assert (run.offered, run.lost) == (offered, lost)


def test_announced_evaluation_gets_a_checkpoint_although_a_merge_came_first(run):
    weights = run.reach(2)
    run.reach(3)
    run.catalog.begin_evaluation(0, weights)
    run.report(score_of(1.0, weights, checkpoint=""))
    run.catalog.end_evaluation(0)
    run.write()
    assert (run.offered, run.lost) == ([(1.0, 3)], [])


def test_weights_that_are_passed_while_a_shard_is_missing_are_lost(run):
    run.report(score_of(1.0, weights := run.reach(2), checkpoint=""))
    for step, due in [(2, (weights,)), (3, ()), (4, ())]:
        run.reach(step)
        run.catalog.postpone()
        assert run.catalog.due == due
    assert run.lost == [1.0]


def test_each_stage_keeps_its_lowest_finite_loss_which_an_unknown_saved_loss_does_not_hide(run):
    losses = [("easy", 1.0), ("easy", 2.0), ("hard", math.nan), ("hard", 3.0), *[("hard", 5.0)] * 100]
    for step, (stage, loss) in enumerate(losses, 1):
        run.evaluate(step, loss, stage)
    lines = selection_lines(run.status(), Path("run/model"))
    assert lines[::2] == ["Lowest loss: 3.0000 at step 4", "Lowest loss of another stage: 1.0000 at step 1"]
    assert [line.rpartition("--checkpoint ")[2] for line in lines[1::2]] == ["4", "1"]
    status = run.status(saved_model_loss=5.0)
    assert (status.better_model.loss, status.best_evaluation, len(status.evaluations)) == (3.0, (4, 3.0), 30)
    assert len(run.catalog.scores.evaluations) == 32


@pytest.mark.parametrize(("target", "offered", "lost"), [(4, [(0.76, 4)], []), (6, [(0.9, 6)], [0.76])])
def test_rollback_remembers_the_scores_that_the_undone_model_had_beaten(run, target, offered, lost):
    for step, loss in [(2, 0.82), (4, 0.76), (6, 0.9), (8, 0.5)]:
        run.report(score_of(loss, run.reach(step), checkpoint=""))
        run.write()
    scores = run.catalog.scores.rolled_back(target, Scores())
    retry = Run(scores, (Fork("rollback", "run", target, incarnation=2),), [checkpoint_at(target), checkpoint_at(8)])
    retry.report(score_of(0.91, retry.reach(10)))
    retry.write()
    assert (retry.offered, retry.lost) == (offered, lost)


def test_size_does_not_grow_with_the_machines(run):
    for index in range(200):
        run.report(score_of(abs(index - 100.1), run.reach(index), host=f"host-{index}"))
        run.write()
    scores = run.catalog.scores
    assert (len(scores.recent), [one.host for one in scores.entries]) == (30, ["host-100"])


def test_no_number_of_stages_releases_a_best_model(run):
    for step in range(20):
        run.report(score_of(1.0, run.reach(step), stage=str(step)))
        run.write()
    assert len(run.status().kept_models) == len(run.catalog.wanted) == 20


def test_status_names_a_saved_checkpoint_while_a_better_evaluation_has_none(run):
    for step, (loss, checkpoint) in enumerate([(3.0, ""), (2.0, "a"), (1.0, ""), (1.5, "b")]):
        run.report(score_of(loss, run.reach(step), checkpoint=checkpoint))
        run.write()
    results = run.status().script_results
    assert ([one.checkpoint for one in results.best], [one.value for one in results.selected]) == (["b"], [1.0])
    assert (results.best_unsaved, run.catalog.wanted) == (results.selected, (weights_at(2),))


@pytest.mark.parametrize(("loads_best", "offered", "lost"), [(False, [(1.0, 3)], []), (True, [], [1.0])])
def test_stand_in_does_not_count_for_a_result_that_nobody_could_upload(run, loads_best, offered, lost):
    run.reach(3)
    run.report(score_of(1.0, WeightsId(3, incarnation=1), checkpoint="", loads_best=loads_best))
    run.write()
    run.catalog.close()
    assert (run.offered, run.lost) == (offered, lost)


def test_lost_evaluation_does_not_hide_a_saved_model_that_can_be_uploaded(run):
    run.report(score_of(3.0, run.reach(2), loads_best=True))
    run.write()
    run.reach(30)
    run.report(score_of(2.0, weights_at(4), loads_best=True), score_of(1.0, weights_at(6), checkpoint=""))
    assert (run.offered, run.lost) == ([(3.0, 2)], [1.0, 2.0])


def test_repeated_report_only_moves_the_saved_checkpoint(run):
    run.report(score_of(1.0, weights := run.reach(2), host="old"), score_of(1.0, weights, host="new"))
    assert [one.host for one in run.catalog.scores.entries] == ["new"]


def test_checkpoints_of_an_early_release_join_the_stage_of_a_learner_that_has_one():
    best = [
        {"metric": "loss", "value": value, "checkpoint": f"/out/{value}", "host": "gone\x1b"} for value in (1.0, 2.0)
    ]
    stored = scores_in({"script_results": {"best": best}})
    for scores, stage in [(stored, ""), (stored.with_entry(score_of(2.0)), "first")]:
        status = Run(scores).status()
        assert [(one.value, one.stage) for one in status.script_results.best] == [(1.0, stage)]
        assert best_model_lines(status, Path("run"))[1] == "The script saved it to /out/1.0 on gone."


@pytest.mark.parametrize(
    ("steps", "fork", "offered"),
    [
        ([8, 70, 99], None, [(0.5, 70)]),
        ([8], None, []),  # The disk had no room for the model.
        ([99], Fork("branch", "parent", 99, 2), []),
        ([70], Fork("restore", "run", 8, 2), []),
    ],
)
def test_migration_keeps_the_nearest_checkpoint_unless_it_is_unrelated(steps, fork, offered):
    stored, forks = [checkpoint_at(step) for step in steps], (fork,) if fork else ()
    scores = scores_in({"evaluations": [[8, 1.0, 1.0], [68, 0.5, 0.5, [], "", [68, "gone", 1]], [80, 0.7, 0.7]]})
    run = Run(with_stand_ins(scores, Ancestry("run", forks), stored, INTERVAL_STEPS), forks, stored)
    assert (run.offered, run.lost) == (offered, [] if offered else [0.5])


def status_with(kept):
    return Status(script_results=ScriptResults(best=(score_of(1.0),)), kept_models={"first": kept})


def test_summary_says_how_far_the_kept_weights_are_from_the_evaluated_ones():
    status = status_with(KeptModel(checkpoint_step=90, is_exact=False, steps_ahead=39.5))
    _, advice, location = best_model_lines(status, Path("my run"))
    assert "within about 40 steps" in advice
    assert advice.endswith("hf-diloco export 'my run' 'my run-step-90' --checkpoint 90")
    assert "/out/1.0 on a" in location


def test_advised_export_replaces_no_earlier_one(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    status = status_with(KeptModel(checkpoint_step=90, is_exact=True, steps_ahead=0))
    for target in ("run-step-90", "run-step-90-2", "run-step-90-3"):
        _, advice = best_model_lines(status, Path("run"))
        assert advice.endswith(f"hf-diloco export run {target} --checkpoint 90")
        Path(target).mkdir()
