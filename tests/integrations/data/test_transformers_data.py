"""Tests that `shard_dataset` gives each Trainer a disjoint part of the dataset."""

import json
from itertools import chain

import datasets
import pytest
from tokenizers import Tokenizer, models, pre_tokenizers
from trainers import Recorder, make_model, make_trainer, plugin
from transformers import PreTrainedTokenizerFast

from hf_diloco import DiLoCoCallback, shard_dataset

pytestmark = pytest.mark.fast

ROWS, BATCH = 24, 4


@pytest.fixture
def files(tmp_path):
    """Write JSONL files in which each row's text is its index."""
    for file in range(3):
        rows = range(file * ROWS // 3, (file + 1) * ROWS // 3)
        (tmp_path / f"{file}.jsonl").write_text("".join(json.dumps({"text": f"w{row}"}) + "\n" for row in rows))
    return [str(tmp_path / f"{file}.jsonl") for file in range(3)]


def load(files, kind):
    data = datasets.load_dataset("json", data_files=files, split="train", streaming=kind == "stream")
    return [tokenize(row) for row in data] if kind == "list" else data


def tokenize(row):
    ids = [3 + int(row["text"][1:])]
    return {"input_ids": ids, "labels": ids}


def rows_read(recorder):
    return [int(row[0]) - 3 for batch in recorder.batches for row in batch]


@pytest.mark.parametrize("num_workers", [0, pytest.param(2, marks=pytest.mark.long)])
@pytest.mark.parametrize("kind", ["table", "list", "stream"])
def test_shards_are_disjoint_and_complete(files, tmp_path, scripted, kind, num_workers):
    read = []
    for learner_id in range(3):
        recorder = Recorder()
        trainer = make_trainer(
            tmp_path, DiLoCoCallback(plugin(learner_id)), recorder, max_steps=6, dataloader_num_workers=num_workers
        )
        shard = shard_dataset(load(files, kind), num_shards=3, plugin=plugin(learner_id))
        trainer.train_dataset = shard if kind == "list" else shard.map(tokenize, remove_columns="text")
        trainer.train()
        read.append(rows_read(recorder))
        assert scripted.instances[-1].num_shards == 3
    first, second = ([rows[: ROWS // 3] for rows in read], [rows[ROWS // 3 : ROWS * 2 // 3] for rows in read])
    assert sorted(chain(*first)) == sorted(chain(*second)) == list(range(ROWS))


def test_stream_shard_resumes_from_saved_position(files, tmp_path, scripted):
    def read(resume=None):
        recorder = Recorder()
        trainer = make_trainer(
            tmp_path, DiLoCoCallback(plugin(0)), recorder, max_steps=3, save_strategy="steps", save_steps=2
        )
        shard = shard_dataset(load(files, "stream"), num_shards=2, plugin=plugin(0))
        trainer.train_dataset = shard.map(tokenize, remove_columns="text").shuffle(seed=1)
        trainer.train(resume_from_checkpoint=resume)
        return rows_read(recorder)

    whole = read()
    scripted.starts_at = 2
    assert len(whole) == len({*whole}) == ROWS // 2
    assert read(resume=str(tmp_path / "out" / "learner-0" / "checkpoint-2")) == whole[2 * BATCH :]


@pytest.mark.long  # importing TRL is slow
@pytest.mark.filterwarnings("default")  # TRL's own
@pytest.mark.parametrize(("kind", "packing"), [("table", False), ("table", True), ("stream", False)])
def test_sft_trainer_trains_on_its_own_dataset_shard(files, tmp_path, scripted, kind, packing):
    from trl import SFTConfig, SFTTrainer

    vocabulary = {"<pad>": 0, "<unk>": 1, "<eos>": 2, **{f"w{number}": number + 3 for number in range(ROWS)}}
    words = Tokenizer(models.WordLevel(vocabulary, unk_token="<unk>"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    read = []
    for learner_id in range(3):
        recorder = Recorder()
        trainer = SFTTrainer(
            model=make_model(),
            args=SFTConfig(
                output_dir=str(tmp_path / "out"), max_steps=2, per_device_train_batch_size=BATCH, use_cpu=True,
                bf16=False, report_to="none", save_strategy="no", disable_tqdm=True, packing=packing,
                packing_strategy="wrapped", max_length=2, eval_packing=False,
            ),
            train_dataset=shard_dataset(load(files, kind), num_shards=3, plugin=plugin(learner_id)),
            processing_class=PreTrainedTokenizerFast(tokenizer_object=words, pad_token="<pad>", eos_token="<eos>"),
            callbacks=[DiLoCoCallback(plugin(learner_id)), recorder],
        )  # fmt: skip
        trainer.train()
        read += rows_read(recorder)
    assert sorted(read) == list(range(ROWS))
