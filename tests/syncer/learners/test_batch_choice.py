"""Tests in virtual time for the batch of a recipe, and for the position that a run stores."""

import math
import re
from dataclasses import replace
from unittest import mock

import pytest
from tools.simulate.test_virtual_run import Counting

from hf_diloco import SyncerConfig
from hf_diloco.protocol.data_records import DataSpec
from hf_diloco.protocol.messages import Notice, Progress
from hf_diloco.protocol.recipe_batch import RecipeBatch, RecipePosition
from hf_diloco.protocol.schedule import StepSpec
from hf_diloco.storage.saved_run import History, latest_run
from hf_diloco.syncer.history.recipe_position import stored_recipe_position
from hf_diloco.syncer.learners.batch_choice import BatchChoice
from hf_diloco.tools.simulate import virtual_run
from hf_diloco.tools.simulate.virtual_network import Speed
from hf_diloco.tools.simulate.virtual_run import VirtualRun

pytestmark = pytest.mark.fast

NUM_STEPS = 40


class Run(VirtualRun):
    """A run whose learners have the given steps, and connect in that order. An example takes an eighth of a second."""

    def __init__(self, *steps, data=None, saved=None, **settings):
        self.steps, self.lines, self.notices = list(steps), [], []
        config = SyncerConfig(total_steps=NUM_STEPS, num_fragments=1, sync_every=8, **settings)
        speeds = [Speed(step_seconds=(step.num_examples or 8) / 8, link_seconds=0.001) for step in steps]
        starts = [0.1 * index for index in range(len(steps))]
        models = [Counting() for _ in steps]
        first = replace(virtual_run._hello(config, models, data), step=steps[0], recipe_position=saved)
        with mock.patch.object(virtual_run, "_hello", return_value=first):
            super().__init__(
                config, models, speeds, self._keep_line, data=data, shares_steps=True, start_seconds=starts
            )

    def _keep_line(self, kind, **fields):
        self.lines.append({"kind": kind, **fields})

    def _start(self, learner_id, model, speed):
        self._hello = replace(self._hello, step=self.steps[learner_id])
        super()._start(learner_id, model, speed)

    def send(self, learner_ids, message, payload=None):
        if isinstance(message, Notice):
            assert message.is_advice == ("combined batch" in message.text)
            self.notices.append((learner_ids, message.text))
        super().send(learner_ids, message, payload)

    def finish(self):
        """Train to the end, check that both terminals have seen each warning, and return the merged examples."""
        self.run(until=1000)
        assert self.saved_at is not None
        assert self.notices == [(line["learner_ids"], line["text"]) for line in self.lines if line["kind"] == "warning"]
        return self.syncer.ledger.examples_merged


def step(num_examples, **options):
    return StepSpec(num_examples, is_scalable=True, **options)


@pytest.mark.parametrize(("first", "second"), [(8, 2), (2, 8)])
def test_first_learner_sets_the_batch_and_the_other_is_told_the_length(first, second):
    run = Run(step(first), step(second))
    assert run.finish() == pytest.approx(NUM_STEPS * first, abs=first + second)
    text = (
        f"The script of learner 1 has a batch of {second} examples, but the recipe's batch is {first}, from the script "
        f"of learner 0. The run therefore ends its 40 steps after about {NUM_STEPS * first} examples. If the recipe "
        f"was tuned for {second}, start or resume the run with --recipe-batch-size {second}."
    )
    assert run.notices == [([1], text)]
    assert run.syncer.shared_progress.setting_warnings == [text]


def test_stated_batch_holds_although_a_small_learner_connects_first():
    run = Run(step(2), step(8), recipe_batch_size=8)
    assert run.finish() == pytest.approx(NUM_STEPS * 8, abs=2 + 8)
    ((learner_ids, text),) = run.notices
    assert learner_ids == [0]
    assert "the recipe's batch is 8, from --recipe-batch-size" in text


@pytest.mark.parametrize("settings", [{}, {"recipe_batch_size": 8}])
def test_learner_that_does_not_know_its_batch_takes_the_steps_of_the_recipe(settings):
    run = Run(step(0), **settings)
    run.finish()
    assert (run.processes[0].state.counters.steps, run.notices) == (NUM_STEPS, [])


@pytest.mark.parametrize(
    ("num_steps", "may_shrink", "size", "num_notices"), [(0.5, False, 8, 0), (1.5, False, 16, 1), (1.5, True, 8, 1)]
)
def test_restart_with_a_smaller_batch(num_steps, may_shrink, size, num_notices):
    run = Run(step(16, may_shrink=may_shrink))
    run.run(until=2 * num_steps)
    run.steps[0] = step(8, may_shrink=may_shrink)
    run.at(2 * num_steps, lambda: run.crash(0, 1))
    assert run.finish() == pytest.approx(NUM_STEPS * size, abs=8 * math.floor(num_steps))
    assert len(run.notices) == num_notices


def test_next_learner_sets_the_batch_if_the_first_never_completes_a_step():
    run = Run(step(32), step(8))
    run.at(3, lambda: run.crash(0, math.inf))
    assert run.finish() == NUM_STEPS * 8
    assert "but now the recipe's batch is 8" in run.notices[-1][1]


def test_short_last_steps_of_epochs_use_up_steps_as_on_one_machine():
    data = DataSpec("text", "random", epoch_size=18, step_size=2)
    run = Run(step(2), step(2), data=data, recipe_batch_size=8)
    run.finish()
    (coverage,) = run.syncer.data.coverage()
    assert coverage.num_trained == pytest.approx(data._replace(step_size=8).position_after(NUM_STEPS), abs=4)


def test_first_checkpoint_and_the_tape_hold_the_position_after_the_shares_have_changed():
    run = Run(step(8, num_parts=4), step(8, num_parts=4))
    run.at(8, lambda: run.preempt(1, 3, math.inf))
    run.at(20, lambda: run.preempt(0, 3, math.inf))
    run.run(until=25)
    saved = latest_run(run.syncer.directory)
    history = History(set(), set(), incarnation=1).read(run.lines)
    assert saved.facts.outer_step == 0
    # Each learner trains one step of the recipe per second.
    assert round(stored_recipe_position(saved, history)) == pytest.approx(8 + 20, abs=1)


@pytest.mark.parametrize(("stated", "size"), [(None, 8), (8, 8), (4, 4), (16, 16)])
def test_batch_includes_what_a_loop_accumulates_by_its_own_count(stated, size):
    run = Run(step(2, num_by_hand=4), recipe_batch_size=stated)
    run.finish()
    assert run.syncer.run_spec.recipe.size == size
    assert run.processes[0].state.counters.steps == NUM_STEPS * size // 8
    assert len(run.notices) == (size != 8)


@pytest.mark.parametrize("sizes", [(2, 4), (4, 2)])
def test_stated_batch_does_not_depend_on_which_loop_shows_its_step_first(sizes):
    run = Run(*(step(size, num_by_hand=4) for size in sizes), recipe_batch_size=16)
    assert 4 * run.finish() == pytest.approx(NUM_STEPS * 16, abs=8 + 16)
    assert run.syncer.run_spec.recipe.size == 16
    assert [learner_ids for learner_ids, _ in run.notices] == [[sizes.index(2)]]


@pytest.mark.parametrize(
    ("saved", "first", "settings", "size"),
    [
        (RecipePosition(10, 8), step(2), {}, 8),
        (RecipePosition(10, 8), step(16), {}, 8),
        (RecipePosition(10, 8), step(2), {"recipe_batch_size": 2}, 2),
        (RecipePosition(10, 0), step(2), {}, 2),
        (RecipePosition(10, 8, 2), step(4, num_by_hand=2), {}, 8),
        (RecipePosition(10, 8, 2), step(8, num_by_hand=2), {}, 8),
        (RecipePosition(10, 8), step(2, num_by_hand=2), {}, 8),
        (RecipePosition(10, 4), step(4, num_by_hand=2), {}, 8),
    ],
    ids=["smaller", "larger", "stated", "unknown", "same loop", "larger loop", "smaller loop", "count was not seen"],
)
def test_new_run_keeps_the_batch_of_the_checkpoint_that_it_continues(saved, first, settings, size):
    run = Run(first, saved=saved, **settings)
    run.finish()
    own_size = first.num_examples * first.num_by_hand
    assert run.syncer.run_spec.recipe.size == size
    assert run.processes[0].state.counters.steps == (NUM_STEPS - 10) * size // own_size
    assert ["from the checkpoint" in text for _, text in run.notices] == [True] * (own_size != size)


@pytest.mark.parametrize(("stored", "declared", "size"), [(2, 2, 8), (4, 2, 16), (8, 2, 8)])
def test_batch_that_an_earlier_release_stored_keeps_its_position_when_a_loop_shows_its_step(stored, declared, size):
    run = Run(step(stored))
    run.run(until=20.5 * stored / 8)
    run_spec = run.syncer.run_spec
    run_spec.recipe = run_spec.recipe._replace(num_by_hand=0)
    length = run_spec.length
    run.steps[0] = step(declared, num_by_hand=4)
    run.at(20.5 * stored / 8, lambda: run.crash(0, 1))
    assert run.finish() == pytest.approx(NUM_STEPS * stored, abs=stored / 2)
    assert (run_spec.recipe.size, run_spec.length) == (size, length)


@pytest.mark.parametrize("count_varies", [False, True])
def test_restart_with_more_accumulation_grows_the_batch_unless_the_recipe_varies_it(count_varies):
    run = Run(step(2, count_varies=count_varies))
    run.run(until=2)
    run.steps[0] = step(2, num_by_hand=4)
    run.at(2, lambda: run.crash(0, 1))
    run.run(until=8)
    assert (run.syncer.shared_progress.recipe.growth == 1, run.notices == []) == (count_varies, count_varies)


@pytest.mark.parametrize("stated", [8, 2], ids=["whole", "multiplied by an earlier release"])
def test_resume_with_the_same_stated_size_keeps_the_batch(stated):
    run = Run(step(2, num_by_hand=4), recipe_batch_size=stated)
    run.run(until=3)
    syncer = run.syncer
    if stated == 2:
        syncer.run_spec.recipe = RecipeBatch(2).accumulated(4)
    before = syncer.run_spec.recipe
    BatchChoice(syncer.run_spec, syncer.shared_progress.recipe, syncer.ledger, syncer.tape, print)
    assert (syncer.run_spec.recipe, before.size) == (before, 8)


def test_report_of_any_number_of_steps_does_not_block_the_syncer():
    run = Run(step(8))
    run.run(until=3.5)
    progress = run.syncer.shared_progress
    progress.review(0, Progress(global_step=3, steps=2**61, tokens=0, step_seconds=1.0))
    assert progress.recipe.step_time_factor(0) == 1


@pytest.mark.parametrize(
    ("num_learners", "own_step", "remedy"),
    [
        (2, step(8, device_batch=8), None),
        (3, step(6, device_batch=6), "keeps its device batch of 6 examples.*HF_DILOCO_DIVIDE_BATCH=on"),
        (3, step(6, device_batch=6, divides_batch=True), None),
        (3, step(6, device_batch=6, divides_batch=None), None),
        (3, step(6, num_parts=3, device_batch=2), None),
        (6, step(24, num_parts=2, device_batch=12), "keeps its device batch of 12 examples"),
        (6, step(2, device_batch=2, divides_batch=True), "cannot be divided further"),
        (3, step(8, device_batch=1), "cannot be divided further"),
        (3, step(8), "cannot be divided further"),
        (3, step(6, device_batch=6, counts_by_itself=True), "keeps its device batch of 6 examples"),
        (3, step(8, num_parts=4, device_batch=2, counts_by_itself=True), "edit the script.*_steps=4"),
        (3, step(2, num_by_hand=4, device_batch=2, counts_by_itself=True), "edit the script.*_steps=4"),
    ],
)
def test_batch_above_twice_the_recipes_gets_one_warning_with_its_remedy(num_learners, own_step, remedy):
    size = own_step.num_examples
    run = Run(
        *[own_step] * num_learners, data=DataSpec("text", "sequential", 10_000, size), expected_learners=num_learners
    )
    run.run(until=5 * size / 8 + 1)
    warnings = [text for _, text in run.notices if "combined batch" in text]
    assert len(warnings) == (remedy is not None)
    assert all(re.search(remedy, text) for text in warnings)
