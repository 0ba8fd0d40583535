"""Tests for distributing data across Trainers and Accelerate loops in an in-process run."""

import itertools
import random
import threading
from collections import Counter
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import datasets
import pytest
import torch
from accelerate import Accelerator
from support.children import DEADLINE_SECONDS, wait_until
from tokenizers import Tokenizer, models
from torch.utils.data import DataLoader, IterableDataset
from trainers import Recorder, make_model, make_trainer
from transformers import PreTrainedTokenizerFast, TrainerCallback

from hf_diloco import DiLoCo, DiLoCoCallback, DiLoCoPlugin, shard_dataset
from hf_diloco.data.sources.fingerprint import table_fingerprint
from hf_diloco.errors import ConfigError, LearnerRefusedError, UnsupportedError
from hf_diloco.storage.saved_run import latest_run

pytestmark = pytest.mark.fast


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = torch.nn.Sequential(torch.nn.Embedding(256, 4), torch.nn.Dropout(), torch.nn.Linear(4, 4))

    def forward(self, input_ids, labels=None):
        return {"loss": self.layers(input_ids).square().mean()}


class Endless(IterableDataset):
    def __iter__(self):
        return ({"input_ids": [number % 256]} for number in itertools.count())


def table(size):
    return datasets.Dataset.from_dict({"input_ids": [[number] for number in range(size)]})


def stream(size, num_shards=1):
    return table(size).to_iterable_dataset(num_shards).shuffle(seed=1, buffer_size=5)


def connection(run, learner_id):
    return {
        "plugin": DiLoCoPlugin(syncer="whole-data:1", learner_id=learner_id),
        "link": lambda: run.hub.connect(learner_id),
    }


def learner(run, learner_id, data, **arguments):
    """Create a Trainer with a `Recorder` callback. If ``learner_id`` is None, DiLoCo is not enabled."""
    callbacks = [Recorder()]
    if learner_id is not None:
        callbacks.insert(0, DiLoCoCallback(**connection(run, learner_id)))
    trainer = make_trainer(run.path, *callbacks, model=Model(), **{"max_steps": -1, "num_train_epochs": 2, **arguments})
    trainer.train_dataset = data
    trainer.eval_dataset = table(4)
    trainer.recorder = callbacks[-1]
    return trainer


def batches(trainer):
    return [batch.flatten().tolist() for batch in trainer.recorder.batches]


def reads(*trainers):
    return Counter(number for trainer in trainers for batch in batches(trainer) for number in batch)


def coverage(run):
    return [(one["num_trained"], one["num_repeated"], one["num_unread"]) for one in run.syncer.status()["coverage"]]


@pytest.mark.parametrize(
    ("make", "arguments"),
    [
        (table, {"gradient_accumulation_steps": 3, "num_train_epochs": 2.5, "warmup_steps": 2}),
        (table, {"dataloader_drop_last": True, "dataloader_num_workers": 2}),
        (table, {"max_steps": 25}),
        (stream, {"max_steps": 25}),
        (stream, {"max_steps": 25, "dataloader_drop_last": True}),
    ],
)
def test_single_learner_equals_plain_training(run, make, arguments):
    run = run(wire_format="fp32")
    plain = learner(run, None, make(42), **arguments)
    plain.train()
    alone = learner(run, 0, make(42), **arguments)
    run.thread.start()
    alone.train()  # on the main thread: DataLoader workers that another thread forks can crash inside os.fork
    assert batches(alone) == batches(plain)
    assert alone.recorder.rates == plain.recorder.rates
    torch.testing.assert_close(alone.model.state_dict(), plain.model.state_dict(), atol=1e-5, rtol=0)


def test_rollback_restores_data_position(run):
    for go_back_to in (None, 0):
        attempt = run(go_back_to=go_back_to, keep_checkpoints=100)
        attempt.train(trainer := learner(attempt, 0, table(20)))
        assert reads(trainer) == dict.fromkeys(range(20), 2)
        assert coverage(attempt) == [(40, 0, 0)]


def test_rolled_back_run_waits_for_a_reader_of_each_dataset(run, monkeypatch):
    monkeypatch.setenv("HF_DILOCO_OWN_DATA", "1")

    class Stop(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            control.should_training_stop = True

    first = run()
    site = learner(first, 0, table(24))
    site.add_callback(Stop())
    first.train(site)

    second = run(go_back_to=latest_run(first.directory).step, link_timeout_seconds=1)
    replacement = learner(second, 2, table(24))

    def train_once_awaited():
        wait_until(lambda: any(line["reason"] == "only_reader" for line in second.lines("wait")), "the wait")
        replacement.train()

    second.train(learner(second, 1, table(50).skip(30)), SimpleNamespace(train=train_once_awaited))
    assert [(num_trained, num_unread) for num_trained, _, num_unread in coverage(second)] == [(48, 0), (40, 0)]


def test_partial_accumulation_step_has_correct_gradient(run):
    """The dataset ends after one batch, although each step should accumulate gradients over three."""
    run, arguments = run(), {"max_steps": 1, "logging_steps": 1}
    plain = learner(run, None, stream(4), **arguments)
    plain.train()
    alone = learner(run, 0, stream(4), gradient_accumulation_steps=3, **arguments)
    run.train(alone)
    for name in ("loss", "grad_norm"):
        assert alone.state.log_history[0][name] == plain.state.log_history[0][name]


@pytest.mark.parametrize(("size", "strategy"), [(50, "random"), (50, "group_by_length"), (1, "random")])
def test_learners_split_each_epoch(run, size, strategy):
    run = run(expected_learners=3, min_quorum=3)  # no update is late, so no step is discarded and repeated
    arguments = {"train_sampling_strategy": strategy, "eval_strategy": "epoch"}
    trainers = [learner(run, who, table(size), seed=who, **arguments) for who in range(3)]
    run.train(*trainers)
    assert reads(*trainers) == dict.fromkeys(range(size), 2)
    assert coverage(run) == [(2 * size, 0, 0)]
    assert not run.lines("warning")
    status = run.syncer.status()
    assert status["outer_step"] == status["total_steps"]
    for trainer in trainers:
        torch.testing.assert_close(trainer.model.state_dict(), run.syncer.model()[0], atol=0, rtol=0)
        evaluations = [logs for logs in trainer.state.log_history if "eval_runtime" in logs]
        assert [logs["eval_of_global_model"] for logs in evaluations] in ([0, 1], [1, 1])


def test_pass_over_a_stream_of_shards_is_one_epoch(run):
    run, passes = run(), []
    accelerator, model = Accelerator(cpu=True), Model()
    loader = DataLoader(stream(96, num_shards=6).with_format("torch"), batch_size=4)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.AdamW(model.parameters()), loader)
    run.thread.start()
    with DiLoCo(accelerator, model, optimizer, dataloader=loader, total_steps=48, **connection(run, 0)) as diloco:
        for _ in range(2):
            passes.append([])
            for batch in loader:
                passes[-1] += batch["input_ids"].flatten().tolist()
                accelerator.backward(model(**batch)["loss"])
                optimizer.step()
                diloco.step()
    assert passes[0] != passes[1]
    assert sorted(passes[0]) == sorted(passes[1]) == list(range(96))


def test_learners_split_an_infinite_stream(run, no_spare_data):
    run = run(expected_learners=2)
    trainers = [learner(run, who, Endless(), max_steps=10) for who in range(2)]
    run.train(*trainers)
    assert set(reads(*trainers).values()) == {1}
    assert coverage(run) == [(reads(*trainers).total(), 0, None)]


def test_new_run_resumes_epoch_from_checkpoint(run):
    run = run()
    plain = learner(run, None, table(42), save_strategy="steps", save_steps=14)
    plain.train()
    resumed = learner(run, 0, table(42))
    run.train(resumed, resume_from_checkpoint=f"{plain.args.output_dir}/checkpoint-14")
    assert (batches(resumed), resumed.recorder.rates) == (batches(plain)[14:], plain.recorder.rates[14:])


@pytest.mark.parametrize("ignore_data_skip", [False, True])
def test_new_run_continues_a_stream_of_many_files_from_a_plain_checkpoint(run, ignore_data_skip):
    run = run()
    plain = learner(run, None, stream(96, 12), max_steps=10, save_strategy="steps", save_steps=6)
    plain.train()
    resumed = learner(run, 0, stream(96, 12), max_steps=10, ignore_data_skip=ignore_data_skip)
    run.train(resumed, resume_from_checkpoint=f"{plain.args.output_dir}/checkpoint-6")
    is_read_by_file = bool(run.syncer.status()["coverage"][0]["sources"])
    assert is_read_by_file == ignore_data_skip
    assert (batches(resumed) == batches(plain)[6:]) != ignore_data_skip
    assert len(batches(resumed)) == 4


def refuse_then_start_over(run, script, checkpoint, reason):
    """Check that a script which resumes is refused, and that it trains with ``ignore_data_skip``."""
    run.thread.start()
    with pytest.raises(LearnerRefusedError, match=f"{reason}.*ignore_data_skip=True"):
        script().train(resume_from_checkpoint=checkpoint)
    assert not run.lines("data_join")
    trainer = script(ignore_data_skip=True)
    trainer.train(resume_from_checkpoint=checkpoint)
    run.thread.join(DEADLINE_SECONDS)
    assert (run.syncer.status()["state"], len(batches(trainer))) == ("finished", 4)


def test_plain_checkpoint_is_refused_for_a_partition_of_many_files(run):
    run = run()
    plain = learner(run, None, stream(96, 12), max_steps=10, save_strategy="steps", save_steps=6)
    plain.train()

    def script(**arguments):
        files = table(96).to_iterable_dataset(12)
        data = shard_dataset(files, num_shards=2, by_files=True, plugin=connection(run, 0)["plugin"])
        return learner(run, 0, data, max_steps=10, **arguments)

    refuse_then_start_over(run, script, f"{plain.args.output_dir}/checkpoint-6", "remove shard_dataset")


def test_only_partition_continues_from_a_plain_checkpoint(run):
    run = run()
    files = table(96).to_iterable_dataset(12)
    plain = learner(run, None, files, max_steps=10, save_strategy="steps", save_steps=6)
    plain.train()
    data = shard_dataset(files, num_shards=1, by_files=True, plugin=connection(run, 0)["plugin"])
    resumed = learner(run, 0, data, max_steps=10)
    run.train(resumed, resume_from_checkpoint=f"{plain.args.output_dir}/checkpoint-6")
    assert batches(resumed) == batches(plain)[6:]


def test_checkpoint_with_a_damaged_position_in_a_stream_is_refused(run):
    first, second = run(), run("second")
    earlier = learner(first, 0, stream(96, 6), max_steps=8, save_strategy="steps", save_steps=8)
    first.train(earlier)
    state = Path(earlier.args.output_dir, "checkpoint-8", "trainer_state.json")
    state.write_text(state.read_text().replace('"bookmark": "[', '"bookmark": "[['))
    script = partial(learner, second, 0, stream(96, 6), max_steps=12)
    refuse_then_start_over(second, script, str(state.parent), "is damaged")


def test_new_run_continues_a_stream_that_an_earlier_run_has_read_in_order(run):
    first, second = run(), run("second")
    saving = {"save_strategy": "steps", "save_steps": 4}
    plain = learner(first, None, stream(96, 12), max_steps=12, **saving)
    plain.train()
    earlier = learner(first, 0, stream(96, 12), max_steps=8, output_dir=str(first.path / "earlier"), **saving)
    first.train(earlier, resume_from_checkpoint=f"{plain.args.output_dir}/checkpoint-4")
    later = learner(second, 0, stream(96, 12), max_steps=12)
    second.train(later, resume_from_checkpoint=f"{earlier.args.output_dir}/checkpoint-8")
    assert batches(later) == batches(plain)[8:]


@pytest.mark.parametrize("seed", [42, 7])
def test_checkpoint_holds_the_position_in_an_unchanged_stream_of_shards(run, seed):
    first, second = run(), run("second")
    earlier = learner(first, 0, stream(96, 6), max_steps=8, save_strategy="steps", save_steps=8)
    first.train(earlier)
    later = learner(second, 0, stream(96, 6), max_steps=10, seed=seed)
    second.train(later, resume_from_checkpoint=f"{earlier.args.output_dir}/checkpoint-8")
    assert second.lines("data_join")[0]["bookmark"]


def test_checkpoint_with_a_position_in_other_files_is_refused(run):
    first, second = run(), run("second")
    earlier = learner(first, 0, stream(96, 6), max_steps=8, save_strategy="steps", save_steps=8)
    first.train(earlier)
    script = partial(learner, second, 0, stream(96, 4), max_steps=12)
    refuse_then_start_over(second, script, f"{earlier.args.output_dir}/checkpoint-8", "a position in other files")


@pytest.mark.parametrize("remedy", ["restore", "declare"])
def test_run_does_not_continue_its_files_with_another_shuffle_buffer(run, monkeypatch, remedy):
    def script(run, buffer_size, max_steps):
        files = table(240).to_iterable_dataset(3).shuffle(seed=1, buffer_size=buffer_size)
        return learner(run, 0, files, max_steps=max_steps)

    first = run()
    first.train(earlier := script(first, 80, max_steps=6))
    second = run(may_extend=True)
    second.thread.start()
    with pytest.raises(LearnerRefusedError, match=r"shuffle buffer is 400 instead of 80.*HF_DILOCO_SAME_DATA=1"):
        script(second, 400, max_steps=12).train()
    assert not second.lines("extended")
    monkeypatch.setenv("HF_DILOCO_SAME_DATA", str(int(remedy == "declare")))
    later = script(second, 80 if remedy == "restore" else 400, max_steps=12)
    later.train()
    second.thread.join(DEADLINE_SECONDS)
    assert (second.syncer.status()["state"], len(batches(later))) == ("finished", 6)
    assert remedy == "declare" or set(reads(earlier, later).values()) == {1}


@pytest.mark.parametrize("remedy", ["restore", "declare"])
def test_learner_is_stopped_if_its_stream_differs_after_its_first_examples(run, monkeypatch, remedy):
    def script(run, max_steps, *, is_edited):
        data = table(250).to_iterable_dataset().filter(lambda row: not is_edited or row["input_ids"] != [40])
        return learner(run, 0, data, max_steps=max_steps)

    first = run()
    first.train(script(first, 18, is_edited=False))
    second = run(may_extend=True)
    second.thread.start()
    with pytest.raises(LearnerRefusedError, match=r"other examples than an earlier reader.*HF_DILOCO_SAME_DATA=1"):
        script(second, 40, is_edited=True).train()
    monkeypatch.setenv("HF_DILOCO_SAME_DATA", str(int(remedy == "declare")))
    script(second, 40, is_edited=remedy == "declare").train()
    second.thread.join(DEADLINE_SECONDS)
    assert second.syncer.status()["state"] == "finished"


@pytest.mark.parametrize("remedy", ["restore", "declare"])
def test_learner_is_stopped_if_its_filter_differs_after_the_first_rows_of_its_files(run, monkeypatch, remedy):
    def script(run, max_steps, *, is_edited):
        data = datasets.Dataset.from_dict({"input_ids": [divmod(number, 250) for number in range(2000)]})
        files = data.to_iterable_dataset(2).filter(lambda row: not is_edited or row["input_ids"][0] % 4 != 2)
        return learner(run, 0, files, max_steps=max_steps, per_device_train_batch_size=100)

    first = run()
    first.train(script(first, 6, is_edited=False))
    second = run(may_extend=True)
    second.thread.start()
    stopped = script(second, 12, is_edited=True)
    with pytest.raises(LearnerRefusedError, match=r"other examples than an earlier reader.*HF_DILOCO_SAME_DATA=1"):
        stopped.train()
    monkeypatch.setenv("HF_DILOCO_SAME_DATA", str(int(remedy == "declare")))
    script(second, 12, is_edited=remedy == "declare").train()
    second.thread.join(DEADLINE_SECONDS)
    assert second.syncer.status()["state"] == "finished"


def test_data_is_distributed_when_using_add_callback(run):
    run = run(expected_learners=2, min_quorum=2)
    trainers = [learner(run, None, table(40)) for _ in range(2)]
    for who, trainer in enumerate(trainers):
        trainer.add_callback(DiLoCoCallback(**connection(run, who)))
    run.train(*trainers)
    assert reads(*trainers) == dict.fromkeys(range(40), 2)


def test_loss_is_reported_without_logging_or_data_distribution(run, monkeypatch):
    monkeypatch.setenv("HF_DILOCO_DISTRIBUTE_DATA", "0")
    run = run()
    trainer = learner(run, 0, table(8), logging_steps=500, max_steps=1)
    run.train(trainer)
    assert coverage(run) == run.lines("data") == []
    assert run.syncer.status()["learners"][0]["loss"] == trainer.state.log_history[-1]["train_loss"]


def test_empty_stream_is_an_error_before_joining(run):
    with pytest.raises(ConfigError, match="stream is empty"):
        learner(run(), 0, stream(6).filter(lambda row: False), max_steps=2).train()


@pytest.mark.long
@pytest.mark.filterwarnings("default")  # TRL's own
@pytest.mark.parametrize("is_stream", [False, True])
def test_data_is_distributed_after_trl_packing(run, is_stream, no_spare_data):
    from trl import SFTConfig, SFTTrainer

    run, trainers = run(expected_learners=2), []
    words = Tokenizer(models.WordLevel({"<pad>": 0, "<unk>": 1, "<eos>": 2}, unk_token="<unk>"))
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, pad_token="<pad>", eos_token="<eos>")
    # Such short steps outrun the syncer's reports, so the stream is too long for a learner to reach its second pass.
    size = 1002 if is_stream else 63
    data = table(size).skip(3)
    for who in range(2):
        arguments = SFTConfig(
            output_dir=str(run.path / "out"),
            num_train_epochs=1,
            max_steps=3 if is_stream else -1,
            per_device_train_batch_size=2,
            use_cpu=True,
            bf16=False,
            report_to="none",
            save_strategy="no",
            packing=True,
            packing_strategy="wrapped",
            max_length=3,
        )
        recorder, model = Recorder(), make_model()
        model.resize_token_embeddings(size, mean_resizing=False)
        trainer = SFTTrainer(
            model=model,
            args=arguments,
            train_dataset=data.to_iterable_dataset() if is_stream else data,
            processing_class=tokenizer,
            callbacks=[DiLoCoCallback(**connection(run, who)), recorder],
        )
        trainer.recorder = recorder
        trainers.append(trainer)
    run.train(*trainers)
    tokens = reads(*trainers)
    assert set(tokens.values()) == {1}
    assert coverage(run) == [(len(tokens) / 3, 0, None) if is_stream else (20, 0, 0)]
    assert is_stream or len(tokens) == 60


class Loop:
    """An Accelerate loop that uses the DiLoCo context manager."""

    def __init__(self, run, learner_id, data, accumulation=1, **length):
        self.accelerator, model = Accelerator(cpu=True, gradient_accumulation_steps=accumulation), Model()
        loader = DataLoader(data.with_format("torch"), 4, shuffle=hasattr(data, "__len__"))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        self.model, self.optimizer, self.loader = self.accelerator.prepare(model, optimizer, loader)
        options = {"dataloader": self.loader, **length, **connection(run, learner_id)}
        self.diloco, self.epochs = DiLoCo(self.accelerator, self.model, self.optimizer, **options), [[], [], []]

    def train(self):
        with self.diloco:
            for epoch in range(3):
                for batch in self.loader:
                    self.epochs[epoch] += self.train_on(batch)

    def train_on(self, batch):
        with self.accelerator.accumulate(self.model):
            loss = self.model(**batch)["loss"]
            self.accelerator.backward(loss)
            self.optimizer.step()
            self.optimizer.zero_grad()
        self.diloco.step(loss)
        is_empty_step = not loss.requires_grad
        return [] if is_empty_step else batch["input_ids"].flatten().tolist()


def test_loop_must_read_its_dataloader_inside_the_block(run):
    run = run()
    run.thread.start()
    wrong = Loop(run, 0, table(8), num_epochs=3)
    batch = next(iter(wrong.loader))
    with pytest.raises(UnsupportedError, match="Iterate over that dataloader"), wrong.diloco:
        wrong.train_on(batch)
    Loop(run, 0, table(8), num_epochs=3).train()
    run.thread.join(DEADLINE_SECONDS)
    assert coverage(run) == [(24, 0, 0)]


@pytest.mark.parametrize(
    ("make", "length"), [(table, {"num_epochs": 3}), (table, {"total_steps": 9}), (stream, {"total_steps": 9})]
)
def test_epoch_loop_completes_all_epochs(run, make, length):
    run = run()
    loop = Loop(run, 0, make(18), accumulation=2, **length)
    run.train(loop)
    assert [sorted(epoch) for epoch in loop.epochs] == [list(range(18))] * 3
    assert coverage(run) == [(54, 0, 0)]
    assert loop.diloco.holds_global
    assert len(list(loop.loader)) == 5, "the dataloader is its own again"


@pytest.mark.filterwarnings("ignore:Learner . ran out of epochs")
@pytest.mark.parametrize("num_files", [1, 8])
def test_one_pass_over_a_stream_is_one_pass_of_the_run(run, num_files, no_spare_data):
    def train(loop):
        with loop.diloco:
            for number, batch in enumerate(loop.loader):
                if number == 0:
                    both.wait(DEADLINE_SECONDS)
                read.extend(loop.train_on(batch))

    run, both, read = run(expected_learners=2), threading.Barrier(2), []
    loops = [Loop(run, who, stream(256, num_files), total_steps=1000) for who in range(2)]
    run.train(*(SimpleNamespace(train=partial(train, loop)) for loop in loops))
    assert set(read) == set(range(256))
    # If the learners share a file, each may fill its last batch from the next pass. The two make at most one batch.
    assert len(read) - 256 <= (4 if num_files > 1 else 0)


@pytest.mark.parametrize("by_hand", [False, True])
@pytest.mark.parametrize("is_sharded", [False, True])
def test_skipping_batches_on_resume_loses_no_data(run, tmp_path, monkeypatch, by_hand, is_sharded):
    monkeypatch.setattr("hf_diloco.integrations.accelerate.num_shards_of", lambda plugin: 1 if is_sharded else None)
    read = []

    def train(loop, first, stop):
        with loop.diloco:
            skip = loop.accelerator.skip_first_batches
            rest = itertools.islice(loop.loader, first, None) if by_hand else skip(loop.loader, first)
            for batch in itertools.islice(rest, stop - first):
                read.extend(loop.train_on(batch))
            loop.accelerator.save_state(tmp_path / "state")
            loop.diloco.leave()

    for first, stop in [(0, 4), (4, 10)]:
        part = run(f"from {first}")
        loop = Loop(part, 0, table(40), accumulation=2, total_steps=1000)
        if first:
            loop.accelerator.load_state(tmp_path / "state")
        part.train(SimpleNamespace(train=train), loop=loop, first=first, stop=stop)
    assert sorted(read) == list(range(40))
    assert coverage(part) == ([] if is_sharded else [(40, 0, 0)])


@pytest.mark.parametrize(
    ("make", "options", "error"),
    [
        (table, {"num_epochs": 0}, "at least 1"),
        (table, {"num_epochs": 1.5}, "must be an integer"),
        (table, {"num_epochs": 1, "total_steps": 4}, "Pass one of them"),
        (stream, {"num_epochs": 1}, "needs a dataloader with a length"),
        (table, {"distribute_data": "no"}, "must be True or False"),
    ],
)
def test_bad_arguments_are_rejected(run, make, options, error):
    with pytest.raises((ConfigError, TypeError), match=error):
        Loop(run(), 0, make(8), **options)


def test_fingerprint_depends_only_on_content(tmp_path):
    class Augmented(list):
        def __getitem__(self, index):
            return random.SystemRandom().random(), torch.rand(2), super().__getitem__(index)

    data, state = table(100), torch.get_rng_state()
    data.save_to_disk(str(tmp_path))
    assert table_fingerprint(data) == table_fingerprint(datasets.load_from_disk(str(tmp_path)))
    assert len({table_fingerprint(one) for one in (data, table(101), data.shuffle(seed=0))}) == 3
    first, second, other = (table_fingerprint(Augmented(labels)) for labels in ("abc", "abc", "abd"))
    assert first == second != other
    assert len({table_fingerprint([SimpleNamespace(texts=[text])]) for text in "aab"}) == 2
    assert torch.equal(state, torch.get_rng_state())


def test_trainer_logs_the_requested_number_of_epochs(run, monkeypatch):
    lines = []
    monkeypatch.setattr("transformers.trainer.logger.info", lambda text, *args: lines.append(text.strip()))
    run = run()
    run.train(learner(run, 0, table(8), num_train_epochs=2))
    assert "Num Epochs = 2" in lines
