"""Tests for `--epochs` and for extending a finished run."""

import dataclasses
import json
from collections import Counter
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from support.children import DEADLINE_SECONDS, wait_until
from test_distributed_data import batches, connection, coverage, learner, reads, stream, table
from trainers import adapter
from transformers import TrainerCallback

from hf_diloco import DiLoCoCallback, shard_dataset
from hf_diloco.errors import ConfigError
from hf_diloco.integrations.trainer.stack import trainer_above
from hf_diloco.launcher.outcome import RunResult, caveats
from hf_diloco.learner.result_record import RECORD
from hf_diloco.protocol.length import Tokens
from hf_diloco.protocol.schedule import Schedule
from hf_diloco.protocol.syncer.damping.damper import Damper
from hf_diloco.storage.saved_run import latest_run
from hf_diloco.syncer.learners.measure import Measure
from hf_diloco.syncer.status.completeness import assess, is_incomplete

pytestmark = [pytest.mark.conformance, pytest.mark.fast]


def with_epochs(run, learner_id, data, epochs):
    trainer, options = learner(run, None, data, max_steps=10), connection(run, learner_id)
    DiLoCoCallback(dataclasses.replace(options["plugin"], epochs=epochs), link=options["link"]).attach(trainer)
    return trainer


def test_epochs_override_max_steps(run):
    run = run(expected_learners=2, min_quorum=2)
    trainers = [with_epochs(run, who, table(40), 1) for who in range(2)]
    run.train(*trainers)
    assert reads(*trainers) == dict.fromkeys(range(40), 1)
    assert not run.lines("warning")


def test_epochs_require_dataset_length(run):
    with pytest.raises(ConfigError, match="--epochs 1 needs a training set with a length"):
        with_epochs(run(), 0, stream(8), 1).train()


@pytest.mark.parametrize("name", ["num_train_epochs", "max_steps"])
@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_finished_run_can_be_extended(run, name, has_checkpoint):
    unit = 1 if name == "num_train_epochs" else 10
    seen = Counter()
    for epochs in (1, 2, 3):
        part = run(may_extend=True)
        trainer = learner(part, 0, table(40), save_strategy="epoch", **{name: epochs * unit})
        part.train(trainer, resume_from_checkpoint=has_checkpoint and epochs > 1)
        seen += reads(trainer)
        assert len(batches(trainer)) == 10
        assert max(seen.values()) - min(seen.values()) <= 1
        assert coverage(part) == [(seen.total(), 0, 0)]
        assert trainer.recorder.rates[0] == pytest.approx(1e-3 * 9 / (10 * epochs))
        torch.testing.assert_close(trainer.model.state_dict(), part.syncer.model()[0], atol=0, rtol=0)
        assert latest_run(part.directory).history(part.directory.tape).finished


@pytest.mark.parametrize("learner_id", [0, 1])
def test_extension_by_epochs_trains_new_data(run, learner_id):
    # The data grows, gets another epoch, and is then replaced with the first dataset, of which one epoch is left.
    for who, size, epochs, num_passes in [(0, 12, 2, 2), (learner_id, 20, 1, 1), (learner_id, 20, 2, 1), (0, 12, 3, 1)]:
        part = run(may_extend=True, start_timeout_seconds=0, finish_wait_seconds=0, link_timeout_seconds=0.1)
        trainer = learner(part, who, table(size), num_train_epochs=epochs)
        part.train(trainer)
        assert reads(trainer) == dict.fromkeys(range(size), num_passes)
        assert trainer.recorder.rates[0] > 0
        assert assess(part.directory.load_status()).shortfall is None
    assert coverage(part) == [(36, 0, 0), (40, 0, 0)]


class EndsAtStep2(TrainerCallback):
    def __init__(self, crashes):
        self.crashes = crashes

    def on_step_end(self, args, state, control, **kwargs):
        if state.global_step == 2 and self.crashes:
            raise OSError("the site is lost")
        control.should_training_stop = state.global_step == 2


def test_extension_trains_the_data_of_a_lost_site(run, no_spare_data, monkeypatch):
    monkeypatch.setenv("HF_DILOCO_OWN_DATA", "1")
    waits = {"finish_wait_seconds": 0, "link_timeout_seconds": 0.1}
    first = run(**waits)
    first.thread.start()
    site = learner(first, 1, table(40), num_train_epochs=1)
    site.add_callback(EndsAtStep2(crashes=True))
    with pytest.raises(OSError, match="the site is lost"):
        site.train()
    adapter(site).close()
    other = learner(first, 0, table(60), num_train_epochs=1)
    other.train()
    other.save_model()
    first.thread.join(DEADLINE_SECONDS)
    num_unread = sum(unread for _, _, unread in coverage(first))
    assert num_unread >= 32

    second = run(may_extend=True, **waits)
    second.train(site := learner(second, 1, table(40), num_train_epochs=1))
    assert reads(site).total() == num_unread
    assert [unread for _, _, unread in coverage(second)] == [0, 0]
    assert site.recorder.rates[0] > 2e-4, "the schedule returns to the share of the data that is trained"
    site.save_model()
    saved = load_file(Path(site.args.output_dir).parent / "model.safetensors")
    torch.testing.assert_close(saved, second.syncer.model()[0], atol=0, rtol=0)


@pytest.mark.parametrize("has_own_data", [False, True])
def test_run_is_incomplete_if_an_expected_site_never_joins(run, monkeypatch, has_own_data):
    monkeypatch.setenv("HF_DILOCO_OWN_DATA", str(int(has_own_data)))
    run = run(expected_learners=2, start_timeout_seconds=0.01)
    run.train(learner(run, 0, table(12), num_train_epochs=1))
    status = run.directory.load_status()
    result = RunResult(finished=True, failed_learners={}, model_dir=None, resumable=False)
    assert is_incomplete(status) == has_own_data
    assert ("--start-timeout-seconds" in " ".join(caveats(result, status, []))) == has_own_data


def test_run_that_waits_for_all_sites_trains_their_data(run, monkeypatch):
    monkeypatch.setenv("HF_DILOCO_OWN_DATA", "1")
    run = run(expected_learners=2, start_timeout_seconds=DEADLINE_SECONDS)
    sites = [learner(run, who, table(size), num_train_epochs=1) for who, size in enumerate((12, 20))]
    run.train(*sites)
    assert [len(reads(site)) for site in sites] == [12, 20]
    assert not is_incomplete(run.directory.load_status())


def train_partition(run, learner_id, **length):
    """Train one of two partitions alone, and return the examples that were read and the final status."""
    part = run(may_extend=True, start_timeout_seconds=0, finish_wait_seconds=0, link_timeout_seconds=0.1)
    data = shard_dataset(table(24), num_shards=2, plugin=connection(part, learner_id)["plugin"])
    part.train(trainer := learner(part, learner_id, data, **length))
    return reads(trainer), part.directory.load_status()


@pytest.mark.parametrize(
    ("length", "extended"),
    [({"num_train_epochs": 1}, {"num_train_epochs": 1}), ({"max_steps": 6}, {"max_steps": 9})],
    ids=["epochs", "steps"],
)
def test_run_is_incomplete_until_each_partition_has_had_a_reader(run, length, extended):
    first, status = train_partition(run, 0, **length)
    assert (len(first), assess(status).left_out.partitions, is_incomplete(status)) == (12, [1], True)
    second, status = train_partition(run, 1, **extended)
    assert (len(first + second), is_incomplete(status)) == (24, False)


def test_undistributed_epochs_are_incomplete_until_a_lost_reader_returns(run):
    class Crashes(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            if state.global_step == 5:
                raise OSError("the site is lost")

    first = run(expected_learners=2, start_timeout_seconds=0.01, finish_wait_seconds=0, link_timeout_seconds=0.1)
    first.thread.start()
    site = first.counting_trainer(1, Crashes(), num_steps=20)
    with pytest.raises(OSError, match="the site is lost"):
        site.train()
    adapter(site).close()
    first.counting_trainer(0, num_steps=20).train()
    first.thread.join(DEADLINE_SECONDS)
    status = first.directory.load_status()
    assert (assess(status).left_out.partitions, is_incomplete(status)) == ([1], True)

    second = run(may_extend=True, expected_learners=2, min_quorum=2)
    second.train(*(second.counting_trainer(who, num_steps=40) for who in range(2)))
    status = second.directory.load_status()
    assert (status.state, is_incomplete(status)) == ("finished", False)


def test_run_by_steps_is_incomplete_until_a_lost_site_has_trained_its_data(run, monkeypatch):
    class Crashes(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            if state.global_step == 10:
                raise OSError("the site is lost")

    monkeypatch.setenv("HF_DILOCO_OWN_DATA", "1")
    first = run(finish_wait_seconds=0, link_timeout_seconds=0.1, min_quorum=1)
    first.thread.start()
    site = learner(first, 1, table(60), max_steps=20)
    site.add_callback(Crashes())
    with pytest.raises(OSError, match="the site is lost"):
        site.train()
    adapter(site).close()
    learner(first, 0, table(8), max_steps=20).train()
    first.thread.join(DEADLINE_SECONDS)
    assert is_incomplete(first.directory.load_status())

    second = run(may_extend=True, finish_wait_seconds=0, link_timeout_seconds=0.1)
    second.train(learner(second, 1, table(60), max_steps=40))
    assert not is_incomplete(second.directory.load_status())


def test_run_by_steps_that_repeats_no_example_needs_no_further_partition(run):
    seen, status = train_partition(run, 0, max_steps=3)
    assert (len(seen), seen.total(), is_incomplete(status)) == (12, 12, False)


@pytest.mark.parametrize("length", [{"num_train_epochs": 1}, {"max_steps": 10}], ids=["epochs", "steps"])
def test_only_an_explicit_extension_continues_after_an_early_stop(run, length):
    first = run()
    stopped = learner(first, 0, table(40), **length)
    stopped.add_callback(EndsAtStep2(crashes=False))
    first.train(stopped)
    assert assess(first.directory.load_status()).shortfall.share == pytest.approx(0.8)
    assert run().syncer.has_ended

    again = run(may_extend=True)
    again.train(trainer := learner(again, 0, table(40), **length))
    assert len(batches(trainer)) == 8
    assert max((reads(stopped) + reads(trainer)).values()) == 1
    assert assess(again.directory.load_status()).shortfall is None


def test_steps_that_make_up_for_a_shortfall_do_not_enlarge_the_plan(run):
    settings = {"expected_learners": 2, "start_timeout_seconds": 0.01}
    first = run(**settings)
    first.train(first.counting_trainer(0, num_steps=10))
    before = first.directory.load_status()
    assert assess(before).num_make_up_steps == 5
    second = run(may_extend=True, **settings)
    second.train(second.counting_trainer(0, num_steps=15))
    after = second.directory.load_status()
    assert (after.total_steps, after.tokens_planned) == (15, pytest.approx(before.tokens_planned, rel=0.05))


def test_results_belong_to_the_same_run_until_it_is_extended(run):
    keys = []
    for epochs in (2, 2, 3):
        part = run(may_extend=True)
        part.train(trainer := learner(part, 0, table(8), num_train_epochs=epochs))
        trainer.save_model()
        record = json.loads((Path(trainer.args.output_dir).parent / RECORD).read_text())
        keys.append(record["model.safetensors"]["run_key"])
    assert "" != keys[0] == keys[1] != keys[2]


def test_finished_run_stays_finished_if_length_is_unchanged(run):
    first = run()
    first.train(learner(first, 0, table(8)))
    unused = run(may_extend=True)
    unused.syncer.stop()
    unused.syncer.run()
    assert unused.directory.load_status().state == "finished"
    again = run(may_extend=True)
    again.train(trainer := learner(again, 0, table(8)))
    assert not reads(trainer)
    assert "To train more than its 2 epochs" in again.lines("warning")[-1]["text"]
    torch.testing.assert_close(trainer.model.state_dict(), first.syncer.model()[0], atol=0, rtol=0)


def test_epoch_follows_the_progress_that_is_announced_after_a_pause(run, monkeypatch):
    monkeypatch.setattr(Measure, "position", lambda *_, **__: Schedule(progress=0.5, num_datasets=1.0))
    run = run()
    run.train(trainer := learner(run, 0, table(40), num_train_epochs=1, logging_steps=1))
    first = trainer.state.log_history[0]
    assert (first["epoch"], first["learning_rate"]) == pytest.approx((0.5, 5e-4))


class AwaitSchedule(TrainerCallback):
    """Waits for the syncer's answer to the first step, which these steps are short enough to outrun."""

    def on_step_begin(self, args, state, control, **kwargs):
        if state.global_step == 1:
            progress = adapter(trainer_above()).member.learner._exchange.state
            wait_until(lambda: progress._next_schedule or progress._hello.schedule[1], "the schedule")


@pytest.mark.parametrize("max_steps", [10, 1000])
def test_schedule_is_fitted_to_total_tokens(run, max_steps):
    run = run(total_tokens=4 * 20, lr_scale=0.5)
    trainer = learner(run, 0, table(200), max_steps=max_steps, logging_steps=1)
    trainer.add_callback(AwaitSchedule())
    run.train(trainer)
    rates = [entry["learning_rate"] for entry in trainer.state.log_history if "learning_rate" in entry]
    resolution = 5e-4 / min(max_steps, 2 * 20)  # the syncer corrects an error of half a step
    assert rates[2:] == pytest.approx([5e-4 * (1 - step / 20) for step in range(2, 20)], abs=resolution)
    status = run.syncer.status()
    assert (status["progress"], status["outer_step"]) == (1, status["total_steps"])


def test_status_shows_the_damped_rate_and_the_script_logs_its_own(run, monkeypatch):
    monkeypatch.setattr(Damper, "rate_factor", 0.5)
    run = run(total_steps=4)
    trainer = learner(run, 0, table(200), max_steps=4, logging_steps=1, lr_scheduler_type="constant")
    run.train(trainer)
    assert [entry["learning_rate"] for entry in trainer.state.log_history if "learning_rate" in entry] == [1e-3] * 4
    assert run.syncer.status()["learners"][0]["learning_rate"] == 5e-4
    last = trainer.state.log_history[3]
    assert (last["diloco/learning_rate"], last["diloco/damping_factor"]) == (5e-4, 0.5)


def test_learner_takes_no_step_in_a_run_that_has_all_its_tokens(run, monkeypatch):
    monkeypatch.setattr(Tokens, "reached", lambda length, _: length.amount)
    run = run(total_tokens=4 * 20)
    run.train(trainer := learner(run, 0, table(200), max_steps=20))
    assert not reads(trainer)
    torch.testing.assert_close(trainer.model.state_dict(), run.syncer.model()[0], atol=0, rtol=0)


def test_own_stream_is_read_to_its_end_by_a_learner_that_exceeds_max_steps(run, monkeypatch):
    monkeypatch.setenv("HF_DILOCO_DISTRIBUTE_DATA", "0")
    run = run(recipe_learners=2)
    run.train(trainer := learner(run, 0, table(24).to_iterable_dataset(), max_steps=4))
    assert [number for batch in batches(trainer) for number in batch] == [*range(24), *range(8)]
