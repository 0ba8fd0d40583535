"""Tests that the step and the batch of a recipe survive retries, checkpoints, branches and upgrades."""

from dataclasses import replace

import msgspec
import pytest
from support.stored_runs import unpack
from test_distributed_data import batches, learner, reads, table

from hf_diloco.cli.commands.branch import branch
from hf_diloco.errors import ConfigError, DiLoCoWarning
from hf_diloco.storage.migrations.recipe import mark_surplus
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.storage.saved_run import latest_run, read_history
from hf_diloco.syncer.history.recipe_position import stored_recipe_position
from hf_diloco.syncer.monitoring.formatting import steps

pytestmark = [pytest.mark.conformance, pytest.mark.fast]


def test_auto_find_batch_size_trains_the_examples_that_it_trains_alone(run):
    def need_memory(model, args, kwargs):
        if len(kwargs["input_ids"]) > 2:
            raise RuntimeError("CUDA out of memory.")

    run = run(recipe_learners=1)
    plain, joined = (learner(run, who, table(200), max_steps=6, auto_find_batch_size=True) for who in (None, 0))
    for trainer in plain, joined:
        trainer.model.register_forward_pre_hook(need_memory, with_kwargs=True)
    plain.train()
    run.train(joined)
    assert len(reads(joined)) == len(reads(plain)) == 6 * 2
    assert joined.recorder.rates == plain.recorder.rates
    assert (run.directory.load_status().recipe_batch_size, run.lines("warning")) == (2, [])


@pytest.mark.parametrize("length", [{"max_steps": 6}, {"num_train_epochs": 3}])
def test_status_shows_the_steps_of_the_recipe(run, length):
    run = run(recipe_learners=2)
    run.train(trainer := learner(run, 0, table(16), **length))
    assert (len(batches(trainer)), trainer.state.global_step) == (12, 6)
    assert steps(run.directory.load_status()) == "step 6 of 6"


def test_new_run_continues_a_checkpoint_at_the_step_of_its_recipe(run):
    lost = run("lost", recipe_learners=2)
    lost.train(first := learner(lost, 0, table(200), max_steps=6, save_strategy="steps", save_steps=4))
    checkpoint = f"{first.args.output_dir}/checkpoint-4"  # The count leads the run by a step.

    new = run("new", recipe_learners=2)
    new.train(second := learner(new, 0, table(200), max_steps=6), resume_from_checkpoint=checkpoint)
    assert batches(second) == batches(first)[6:]
    assert second.recorder.first_rate == first.recorder.rates[3]

    other = run("other", recipe_learners=1)
    with pytest.warns(DiLoCoWarning, match="batch is 8, from the checkpoint.*--recipe-batch-size 4"):
        other.train(third := learner(other, 0, table(200), max_steps=6), resume_from_checkpoint=checkpoint)
    assert batches(third) == batches(second)

    stated = run("stated", recipe_learners=1, recipe_batch_size=4)
    stated.train(fourth := learner(stated, 0, table(200), max_steps=6), resume_from_checkpoint=checkpoint)
    assert len(batches(fourth)) == 3


def test_branch_names_the_step_of_the_recipe_and_continues_from_it_with_a_stated_batch(run, tmp_path, capsys):
    main = run("main", recipe_learners=2)
    main.train(learner(main, 0, table(200), max_steps=4))
    (tmp_path / "branch").mkdir()
    branch(main.directory.path, tmp_path / "branch" / "run", at=4)
    assert "from step 4 of" in capsys.readouterr().out

    with pytest.raises(ConfigError, match="has reached step 4"):
        run("branch", recipe_learners=2, total_steps=3).syncer.run()
    second = run("branch", recipe_learners=2, total_steps=7, recipe_batch_size=16)
    second.train(trainer := learner(second, 0, table(200), max_steps=7, per_device_train_batch_size=8))
    assert reads(trainer).total() == (7 - 4) * 16


def test_run_of_format_7_has_the_step_of_the_examples_that_it_trained(tmp_path):
    directory = RunDirectory(unpack("9e787fb", "stream-recipe-interrupted", tmp_path), create=False)
    saved = latest_run(directory)
    expected = saved.facts.coverage[0].num_trained / saved.run_spec.recipe.size
    assert round(stored_recipe_position(saved, saved.history_in(directory))) == expected

    # The first checkpoint of such a run has no ratio of steps to tokens.
    run_spec = replace(saved.run_spec, recipe=saved.run_spec.recipe._replace(steps_per_token=0.0))
    facts = replace(saved.facts, accounts=[], workload=saved.facts.workload._replace(num_steps=0))
    position = stored_recipe_position(replace(saved, run_spec=run_spec, facts=facts), read_history(directory.tape))
    assert round(position) == expected


@pytest.mark.parametrize("was_loop", [False, True])
def test_loop_of_format_14_keeps_its_step_although_it_has_trained_more_examples(tmp_path, was_loop):
    directory = RunDirectory(unpack("a60f3a6", "steps-killed", tmp_path), create=False)
    saved = latest_run(directory)
    history = replace(saved.history_in(directory), recipe=None)
    last_step = history.merges[-1].version.outer_step
    terms = msgspec.json.decode(msgspec.json.encode(saved.run_spec.to_dict()))
    terms["hello"]["step"][4] = was_loop
    terms["recipe"][1] += 100  # as if it had trained the examples of this many more steps
    mark_surplus({"terms": terms})
    position = stored_recipe_position(replace(saved, run_spec=RunSpec.from_dict(terms)), history)
    assert position == pytest.approx(last_step) if was_loop else position > 100
