"""Tests that a script that differs from its run is refused, leaves the run unchanged, and trains after the remedy."""

import itertools
import os
import threading
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from support.children import DEADLINE_SECONDS
from test_distributed_data import coverage, learner, reads, table
from tokenizers import Tokenizer, models
from torch.utils.data import DataLoader
from trainers import adapter, make_model
from transformers import LlamaForCausalLM, LlamaForSequenceClassification, PreTrainedTokenizerFast, TrainerCallback

from hf_diloco.errors import DiLoCoWarning, LearnerRefusedError
from hf_diloco.integrations.runner import find_target
from hf_diloco.integrations.shared.saving.results import Result, staged
from hf_diloco.learner.description import JoiningScript, has_own_data
from hf_diloco.processes.own_arguments import expand_arguments
from hf_diloco.storage.base_model.files import stored_digest
from hf_diloco.storage.saved_run import latest_run

pytestmark = pytest.mark.fast


def assert_refused(run, trainer, remedy, **options):
    def changes():
        kinds = ("join", "training", "extended", "data_join", "warning")
        return [run.lines(kind) for kind in kinds] if run.directory.tape.exists() else [[]] * len(kinds)

    if run.thread.ident is None:
        run.thread.start()
    before = changes()
    with pytest.raises(LearnerRefusedError, match=remedy):
        trainer.train(**options)
    assert changes() == before


def finish(run, trainer, **options):
    if run.thread.ident is None:
        run.thread.start()
    trainer.train(**options)
    run.thread.join(DEADLINE_SECONDS)
    assert run.syncer.status()["state"] == "finished"


def crash(run, trainer, **options):
    """Begin a run with a learner that dies in its second step."""

    class Dies(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if next(steps) == 2:
                raise OSError("the machine is lost")

    steps = itertools.count(1)
    trainer.add_callback(Dies())
    run.thread.start()
    with pytest.raises(OSError, match="the machine is lost"):
        trainer.train(**options)
    adapter(trainer).close()


def first_stage(run, **arguments):
    first = run()
    finish(first, trainer := first.trainer(0, max_steps=3, **arguments))
    return trainer


@pytest.mark.parametrize("remedy", ["seed", "declaration"])
def test_other_split(run, monkeypatch, remedy):
    def split(seed):
        return table(100).train_test_split(test_size=0.2, seed=seed)["train"]

    run = run(link_timeout_seconds=0.1, finish_wait_seconds=0)
    crash(run, learner(run, 0, split(0), max_steps=60))
    assert_refused(run, learner(run, 1, split(1), max_steps=60), "seed every split.*HF_DILOCO_OWN_DATA=1")
    monkeypatch.setenv("HF_DILOCO_OWN_DATA", str(remedy == "declaration"))
    finish(run, trainer := learner(run, 1, split(0 if remedy == "seed" else 1), max_steps=60))
    assert reads(trainer)
    assert len(coverage(run)) == (1 if remedy == "seed" else 2)


def test_loader_that_cannot_be_divided(run, monkeypatch):
    def undivided(learner_id):
        trainer = learner(run, learner_id, table(40), max_steps=60)
        endless = itertools.cycle(range(40))
        trainer.get_train_dataloader = lambda: DataLoader(table(40).with_format("torch"), 4, sampler=endless)
        return trainer

    class Waits(TrainerCallback):
        def on_step_begin(self, *_, **__):
            has_joined.set()
            may_train.wait(DEADLINE_SECONDS)

    class Releases(TrainerCallback):
        def on_step_end(self, *_, **__):
            may_train.set()

    run, has_joined, may_train = run(), threading.Event(), threading.Event()
    first, refused, declared = undivided(0), undivided(1), undivided(1)
    first.add_callback(Waits())
    declared.add_callback(Releases())

    def join_later():
        assert has_joined.wait(DEADLINE_SECONDS)
        assert_refused(run, refused, "same examples as learner 0.*shard_dataset.*HF_DILOCO_OWN_DATA=1")
        monkeypatch.setenv("HF_DILOCO_OWN_DATA", "1")
        declared.train()

    run.train(first, SimpleNamespace(train=join_later))
    assert reads(declared)


@pytest.mark.parametrize("resumes", [False, True], ids=["new machine", "checkpoint"])
def test_edited_rate_does_not_extend_a_run(run, resumes):
    constant = {"lr_scheduler_type": "constant"}
    earlier = first_stage(run, save_strategy="steps", save_steps=3, **constant)
    options = {"resume_from_checkpoint": f"{earlier.args.output_dir}/checkpoint-3"} if resumes else {}
    second = run(may_extend=True, lr_scale=0.5)
    assert_refused(second, second.trainer(0, learning_rate=5e-4, **constant), "--lr-scale 0.5", **options)
    finish(second, second.trainer(0, **constant), **options)
    assert second.syncer.status()["learners"][0]["learning_rate"] == 5e-4


def test_edited_base_model(run, tmp_path):
    for seed, name in enumerate(["wrong", "right"]):
        make_model(seed).save_pretrained(tmp_path / name)

    def script(run, name):
        return run.trainer(0, model=LlamaForCausalLM.from_pretrained(tmp_path / name))

    first_stage(run, model=LlamaForCausalLM.from_pretrained(tmp_path / "wrong"))
    second = run(may_extend=True)
    assert_refused(second, script(second, "right"), "another --run-dir")
    finish(second, script(second, second.directory.model))  # A stage may load the result of the previous one.
    other = run("other")
    finish(other, script(other, "right"))


def test_edited_base_model_whose_files_cannot_be_compared(run, tmp_path):
    for seed, name in enumerate(["wrong", "right"]):
        model = make_model(seed)
        torch.nn.init.normal_(model.model.norm.weight)  # as after training
        model.config.save_pretrained(tmp_path / name)
        torch.save(model.state_dict(), tmp_path / name / "pytorch_model.bin")

    def script(run, name):
        return run.trainer(0, model=LlamaForCausalLM.from_pretrained(tmp_path / name))

    first_stage(run, model=LlamaForCausalLM.from_pretrained(tmp_path / "wrong"))
    second = run(may_extend=True)
    assert_refused(second, script(second, "right"), "another --run-dir.*under the same name")
    finish(second, script(second, "wrong"))
    other = run("other")
    crash(other, script(other, "right"))
    assert_refused(other, script(other, "wrong"), "another --run-dir.*under the same name")
    finish(other, script(other, "right"))


def test_run_from_scratch_refuses_a_trained_model_but_not_another_copy_of_its_configuration(run):
    def script(learner_id, name):
        model = make_model(learner_id)
        model.config.name_or_path = name
        if name == "trained":
            torch.nn.init.normal_(model.model.norm.weight)
        return run.trainer(0, model=model)

    run = run()
    crash(run, script(0, "config"))
    assert_refused(run, script(1, "trained"), "'trained' instead of 'config'.*another --run-dir")
    finish(run, script(1, "copy of config"))


@pytest.mark.parametrize("loads_checkpoint", [False, True])
def test_other_base_model_in_a_run_from_a_checkpoint(run, tmp_path, loads_checkpoint):
    for seed, name in enumerate(["wrong", "right"]):
        make_model(seed).save_pretrained(tmp_path / name)

    def script(run, path, **arguments):
        return run.trainer(0, model=LlamaForCausalLM.from_pretrained(tmp_path / path), max_steps=8, **arguments)

    lost, second = run("lost"), run("second")
    finish(lost, earlier := script(lost, "right", save_strategy="steps", save_steps=2))
    checkpoint = f"{earlier.args.output_dir}/checkpoint-2"
    crash(second, script(second, checkpoint if loads_checkpoint else "right"), resume_from_checkpoint=checkpoint)
    if not loads_checkpoint:
        assert_refused(second, script(second, "wrong"), "another --run-dir")
    finish(second, script(second, "right"))


def test_weights_in_half_precision(run):
    run = run()
    crash(run, run.trainer(0))
    assert_refused(run, run.trainer(0, model=make_model().bfloat16()), "bfloat16 instead of float32.*torch.float32")
    finish(run, run.trainer(0, model=make_model().bfloat16().float()))


def test_other_curve_with_another_batch(run):
    def script(batch_size, power):
        schedule = {"lr_scheduler_type": "polynomial", "lr_scheduler_kwargs": {"power": power}}
        return learner(run, 0, table(32), per_device_train_batch_size=batch_size, **schedule)

    run = run()
    crash(run, script(4, 1))
    assert_refused(run, script(8, 2), "power is 2, but the run's is 1. Use the run's")
    with pytest.warns(DiLoCoWarning, match="has a batch of 8"):
        finish(run, script(8, 1))


def test_copy_of_a_checkpoint_is_recognized_in_another_form(tmp_path):
    make_model().save_pretrained(tmp_path / "base")
    make_model().bfloat16().save_pretrained(tmp_path / "copy", max_shard_size="2KB")
    LlamaForSequenceClassification(make_model().config).save_pretrained(tmp_path / "other")
    base, copy, other, missing = (stored_digest(str(tmp_path / name)) for name in ("base", "copy", "other", "missing"))
    assert (base == copy, base == other, missing) == (True, False, "")


def test_newer_checkpoint_of_a_lost_run(run):
    def script(run):
        return run.trainer(0, max_steps=30)

    lost = run("lost")
    finish(lost, earlier := lost.trainer(0, max_steps=30, save_strategy="steps", save_steps=4))
    older, newer = ({"resume_from_checkpoint": f"{earlier.args.output_dir}/checkpoint-{step}"} for step in (4, 24))
    second = run("second")
    crash(second, script(second), **older)
    assert_refused(second, script(second), "from an older checkpoint.*let this learner connect first", **newer)
    finish(second, script(second))
    third = run("third")
    finish(third, script(third), **newer)
    assert latest_run(third.directory).run_spec.hello.resumed_at == 24


def test_checkpoint_of_plain_training_that_the_first_learner_lacks(run):
    first, second = run(), run("second")
    plain = learner(first, None, table(200), max_steps=30, save_strategy="steps", save_steps=24)
    plain.train()
    resumes = {"resume_from_checkpoint": f"{plain.args.output_dir}/checkpoint-24"}
    crash(first, learner(first, 0, table(200), max_steps=30))
    assert_refused(first, learner(first, 1, table(200), max_steps=30), "plain training.*connect first", **resumes)
    finish(second, trainer := learner(second, 1, table(200), max_steps=30), **resumes)
    assert reads(trainer).total() == 6 * 4


def test_later_learners_are_compared_with_the_first_of_their_stage(run):
    def with_longer_context(run, learner_id):
        model = make_model()
        model.config.rope_parameters["rope_theta"] = 5e5
        return run.trainer(learner_id, model=model, max_steps=60, lr_scheduler_type="cosine")

    first_stage(run)
    second = run(may_extend=True, link_timeout_seconds=0.1, finish_wait_seconds=0)
    crash(second, with_longer_context(second, 0))
    assert_refused(second, second.trainer(1, max_steps=60), "rope_theta is 10000 instead of 500000")
    finish(second, trainer := with_longer_context(second, 1))
    stored = latest_run(second.directory).run_spec.hello
    assert ("configuration", "the model's rope_theta", "500000") in stored.traits
    assert stored.training.scheduler == "cosine"
    torch.testing.assert_close(trainer.model.state_dict(), second.syncer.model()[0], atol=0, rtol=0)


def test_export_has_the_chat_template_of_the_last_stage(run):
    for max_steps, template in [(3, "first"), (6, "second")]:
        stage = run(may_extend=True)
        trainer = stage.trainer(0, max_steps=max_steps)
        words = Tokenizer(models.WordLevel({"a": 0, "b": 1, "c": 2}, "a"))
        tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, chat_template=template)
        trainer.callback_handler.processing_class = tokenizer
        finish(stage, trainer)
        assert (stage.directory.model / "chat_template.jinja").read_text() == template


@pytest.mark.parametrize(
    ("arguments", "is_declared"),
    [
        ("all.jsonl", False),
        ("part-{learner_id}.jsonl", True),
        ("--output_dir out-{learner_id} --run-name=run-{learner_id} args.logging_dir=logs/{learner_id}", False),
        ("--output_dir lr=0.1/{learner_id}", False),
        ("--output_dir out-{learner_id} --train_file part-{learner_id}.jsonl", True),
        ("--output_dir=out.output_dir part-{learner_id}.jsonl", True),
        ("--site {learner_id}", True),
        ("--seed {learner_id} --data-seed=4{learner_id} split.random_state={learner_id}", False),
        ("--seed {learner_id} --seed_prompts prompts-{learner_id}.jsonl", True),
        ("--out=./saved/{learner_id}/", False),
        ("--out saved/{learner_id} --data saved/{learner_id}/train.jsonl", True),
    ],
)
def test_learner_id_declares_own_data_unless_it_names_an_output_or_a_seed(arguments, is_declared):
    script = JoiningScript(total_steps=1, outputs=("saved/3",))
    with mock.patch.dict(os.environ, HF_DILOCO_LEARNER_ID="3"):
        target = find_target([__file__, *arguments.split()])
        assert " ".join(target.arguments) == arguments.format(learner_id=3)
        find_target(target.words)  # as when the program starts itself again
        assert has_own_data(script) == is_declared
        os.environ["HF_DILOCO_OWN_DATA"] = str(not is_declared)
        assert has_own_data(script) != is_declared


@pytest.mark.parametrize("remedy", ["seed", "data argument"])
def test_output_directory_and_seed_of_each_learner_do_not_excuse_another_split(run, monkeypatch, tmp_path, remedy):
    def script(learner_id, seed, *arguments):
        monkeypatch.setenv("HF_DILOCO_OWN_ARGUMENTS", "")
        output_dir, run_name, *_ = expand_arguments(
            [f"{tmp_path}/out-{{learner_id}}", "run-{learner_id}", "--seed={learner_id}", *arguments], str(learner_id)
        )
        rows = table(100).train_test_split(test_size=0.2, seed=seed)["train"]
        return learner(run, learner_id, rows, max_steps=20, output_dir=output_dir, run_name=run_name)

    run = run(link_timeout_seconds=0.1, finish_wait_seconds=0)
    crash(run, script(0, 0))
    assert_refused(run, script(1, 1), "seed every split")
    finish(run, script(1, 0) if remedy == "seed" else script(1, 1, "part-{learner_id}.jsonl"))
    assert len(coverage(run)) == (1 if remedy == "seed" else 2)


@pytest.mark.parametrize("attribute", ["ref_model", "teacher_model"])
def test_other_reference_model(run, tmp_path, attribute):
    def with_reference(learner_id, name, seed, dtype):
        make_model(seed).save_pretrained(tmp_path / name)
        trainer = learner(run, learner_id, table(40), max_steps=20)
        setattr(trainer, attribute, LlamaForCausalLM.from_pretrained(tmp_path / name, dtype=dtype))
        return trainer

    run = run(link_timeout_seconds=0.1, finish_wait_seconds=0)
    crash(run, with_reference(0, "first", 0, torch.float32))
    assert_refused(run, with_reference(1, "other", 1, torch.float32), f"files of {attribute}.*load the same")
    finish(run, with_reference(1, "copy", 0, torch.bfloat16))


@pytest.mark.parametrize("saved_by", ["this run", "another run", "the user"])
def test_restarted_script_may_load_a_model_that_the_run_has_saved(run, tmp_path, saved_by):
    def loading(run, name):
        return run.trainer(0, model=LlamaForCausalLM.from_pretrained(tmp_path / name))

    make_model(0).save_pretrained(tmp_path / "base")
    first = run()
    crash(first, loading(first, "base"))
    first.end()
    second = run()
    run_key = first.lines("training")[0]["run_key"] if saved_by != "another run" else "other/0/6"
    with staged(tmp_path / "latest", 0, Result(False, 0.0, step=1, run_key=run_key)) as staging:
        make_model(1).save_pretrained(staging)
    if saved_by == "the user":
        weights = tmp_path / "latest" / "model.safetensors"
        os.utime(weights, (0, weights.stat().st_mtime + 60))
    if saved_by == "this run":
        finish(second, loading(second, "latest"))
    else:
        assert_refused(second, loading(second, "latest"), "Its checkpoint is")
