"""Tests that a loop inside `with DiLoCo(...)` can evaluate on its training dataloader."""

import pytest
import torch
from test_attached_loop import (
    ALL_EXAMPLES,
    BATCH_SIZE,
    NUM_EPOCHS,
    SIZE,
    Script,
    accelerator,
    assert_holds_global,
    coverage,
)

from hf_diloco import DiLoCo, DiLoCoPlugin
from hf_diloco.errors import UnsupportedError

__all__ = ["accelerator"]

pytestmark = pytest.mark.fast


def block(run, script):
    run.thread.start()
    objects = script.accelerator, script.model, script.optimizer, script.scheduler
    options = {"plugin": DiLoCoPlugin(syncer="explicit:1", learner_id=0), "link": lambda: run.hub.connect(0)}
    return DiLoCo(*objects, dataloader=script.loader, num_epochs=NUM_EPOCHS, **options)


@pytest.mark.parametrize("evaluates_first", [False, True])
def test_pass_in_evaluation_mode_reads_the_whole_dataset_and_costs_no_training(run, accelerator, evaluates_first):
    script = Script(accelerator())
    with block(run := run(), script) as diloco:
        for _ in range(NUM_EPOCHS):
            if evaluates_first:
                script.evaluate(script.loader)
            for batch in script.loader:
                script.train_on(batch)
                diloco.step()
            if not evaluates_first:
                script.evaluate(script.loader)
    assert sorted(script.seen) == ALL_EXAMPLES
    assert script.evaluated == [*range(SIZE)] * NUM_EPOCHS
    assert_holds_global(run, script.model)
    assert coverage(run) == [(len(ALL_EXAMPLES), 0, 0)]


@pytest.mark.parametrize("first_mode", ["train", "eval"])
def test_loop_that_sets_the_mode_after_fetching_its_batch_trains_all_epochs(run, accelerator, first_mode):
    script = Script(accelerator())
    with block(run := run(), script) as diloco:
        getattr(script.model, first_mode)()
        for _ in range(NUM_EPOCHS):
            for batch in script.loader:
                script.model.train()
                script.train_on(batch)
                diloco.step()
            script.model.eval()
    # One batch is read before the loop shows that it trains.
    assert sorted(script.seen) == sorted([*ALL_EXAMPLES, *range(BATCH_SIZE)])
    assert_holds_global(run, script.model)
    assert coverage(run) == [(len(ALL_EXAMPLES), 0, 0)]


def test_model_that_is_never_in_training_mode_trains_each_example_once_per_epoch(run, accelerator):
    script = Script(accelerator())
    script.model.eval()
    with block(run := run(), script) as diloco:
        for _ in range(NUM_EPOCHS):
            for batch in script.loader:
                script.train_on(batch)
                diloco.step()
    assert sorted(script.seen) == ALL_EXAMPLES
    assert_holds_global(run, script.model)


def read_before_each_epoch(run, script, *, has_gradients):
    with block(run, script) as diloco:
        for _ in range(NUM_EPOCHS):
            with torch.set_grad_enabled(has_gradients):
                assert sum(len(batch) for batch in script.loader) == SIZE
            for batch in script.loader:
                script.train_on(batch)
                diloco.step()


def test_pass_that_uses_up_an_epoch_is_refused_before_training(run, accelerator):
    script = Script(accelerator())
    with pytest.raises(UnsupportedError, match=r"with torch\.no_grad\(\)"):
        read_before_each_epoch(run(), script, has_gradients=True)
    assert not script.seen


def test_pass_without_gradients_uses_up_no_epoch(run, accelerator):
    read_before_each_epoch(run := run(), script := Script(accelerator()), has_gradients=False)
    assert sorted(script.seen) == ALL_EXAMPLES
    assert_holds_global(run, script.model)
