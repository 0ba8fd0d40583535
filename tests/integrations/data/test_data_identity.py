"""Tests that learners recognize each other's data by its examples, whatever their batches and rounding."""

import json
from collections import Counter

import datasets
import numpy as np
import pytest
import torch
from accelerate import PartialState
from accelerate.data_loader import DataLoaderDispatcher, prepare_data_loader
from test_custom_loaders import ROWS, describe, read_epoch, with_loader
from test_distributed_data import batches, coverage, learner, reads, table
from torch.utils.data import DataLoader
from trl.trainer.utils import RepeatSampler, repeat_iterable_dataset

from hf_diloco.data.leases.identity import first_difference, is_same_dataset, position_conflict
from hf_diloco.data.sources import streams
from hf_diloco.data.sources.fingerprint import probe_table
from hf_diloco.data.sources.samplers import copy_for_epoch
from hf_diloco.protocol.data_records import DataPlan, DataSpec
from hf_diloco.storage.events import from_line
from hf_diloco.storage.migrations.file_keys import with_key_version

pytestmark = pytest.mark.fast

GROUP_SIZE = 2


def like_grpo(num_prompts, num_repeats, num_ranks=1):
    sampler = RepeatSampler(ROWS, GROUP_SIZE, num_prompts, num_repeats, seed=3)
    return DataLoader(ROWS, GROUP_SIZE * num_prompts // num_ranks, sampler=sampler)


@pytest.mark.filterwarnings("ignore:.*the recipe's batch is")
@pytest.mark.parametrize(
    "shapes",  # the prompts of a generation, its batches, and the batches of a step
    [((2, 2, 2), (2, 4, 4)), ((3, 1, 1), (6, 4, 2)), ((7, 3, 1), (2, 2, 4))],
)
def test_learners_with_unequal_generations_train_on_each_prompt_once(run, shapes, no_spare_data):
    def make(learner_id, num_prompts, num_repeats, accumulation):
        loader = like_grpo(num_prompts, num_repeats)
        return with_loader(run, learner_id, lambda prepare: prepare(loader), gradient_accumulation_steps=accumulation)

    run = run(expected_learners=2, min_quorum=2)
    trainers = [make(who, *shape) for who, shape in enumerate(shapes)]
    run.train(*trainers)
    generated, num_padded = Counter(), 0
    for trainer, (num_prompts, num_repeats, _) in zip(trainers, shapes, strict=True):
        firsts = batches(trainer)[::num_repeats]
        assert batches(trainer) == [batch for batch in firsts for _ in range(num_repeats)]
        for batch in firsts:
            assert (len(batch), batch[::2]) == (GROUP_SIZE * num_prompts, batch[1::2])
            generated.update(set(batch))
            num_padded += num_prompts - len(set(batch))
    assert generated == dict.fromkeys(range(len(ROWS)), 2)
    assert coverage(run) == [(2 * len(ROWS), num_padded, 0)]
    assert all("recipe's batch" in line["text"] for line in run.lines("warning"))


@pytest.mark.parametrize("can_regroup", [True, False], ids=["new run", "tape of an earlier release"])
def test_ranks_of_one_learner_get_the_batches_of_the_sampler(can_regroup):
    PartialState(cpu=True)
    for rank in range(2):
        loader = prepare_data_loader(like_grpo(5, 3, num_ranks=2), num_processes=2, process_index=rank)
        source = describe(loader, 3, rank, 2)
        source = source.in_run(DataPlan(source.spec._replace(can_regroup=can_regroup)))
        assert source.spec.can_regroup == can_regroup
        assert read_epoch(source) == [batch["input_ids"].flatten().tolist() for batch in loader]


def test_learner_knows_the_prompts_that_its_own_sampler_drops():
    small, large = (describe(like_grpo(num_prompts, 2)).generations.prompts(3, 1) for num_prompts in (2, 16))
    assert small == large
    assert sorted(large) == list(range(len(ROWS)))


def test_order_of_prompts_is_independent_of_the_epoch_that_the_script_has_reached():
    fresh, advanced = like_grpo(2, 2), like_grpo(2, 2)
    advanced.sampler.set_epoch(2)
    assert describe(fresh).generations.prompts(3, 1) == describe(advanced).generations.prompts(3, 1)


class SamplerWithOwnFormula(torch.utils.data.Sampler):
    def __init__(self, seed):
        self.seed, self.generator = seed, torch.Generator()

    def set_epoch(self, epoch):
        self.generator.manual_seed(self.seed + 1000 * epoch)

    def __iter__(self):
        return iter(torch.randperm(50, generator=self.generator).tolist())


@pytest.mark.parametrize("epoch", [0, 2])
def test_sampler_that_seeds_each_epoch_keeps_its_order(epoch):
    plain = SamplerWithOwnFormula(seed=7)
    plain.set_epoch(epoch)
    assert list(copy_for_epoch(SamplerWithOwnFormula(seed=0), 7, epoch)) == list(plain)


def test_streamed_prompts_need_equal_generations():
    def spec(num_repeats):
        stream = repeat_iterable_dataset(table(40).to_iterable_dataset(), 8, 4, num_repeats)
        return describe(DataLoaderDispatcher(stream, batch_size=32), num_repeats).spec

    PartialState(cpu=True)
    assert position_conflict(spec(2), spec(2)) is None
    assert "16 times in groups of 4, but the run's repeats its examples 32 times" in position_conflict(spec(2), spec(4))


class TokenBudget:
    """Fills each batch with rows of the given lengths up to a budget."""

    def __init__(self, budget, lengths, seed=None):
        self.budget, self.lengths = budget, lengths
        self.shuffles, self.seed = seed is not None, seed or 0

    def __iter__(self):
        size = len(self.lengths)
        batch = []
        for index in np.random.default_rng(self.seed).permutation(size).tolist() if self.shuffles else range(size):
            if sum(self.lengths[row] for row in [*batch, index]) > self.budget:
                yield batch
                batch = []
            batch.append(index)
        yield batch

    def __len__(self):
        return sum(1 for _ in self)


@pytest.mark.parametrize(
    ("lengths", "budgets", "seeds", "is_refused"),
    [
        pytest.param([2, 3, 9, 7] * 50, (16, 32), (1, 1), True, id="other budget"),
        pytest.param([2, 3, 9, 7] * 50, (16, 16), (1, 2), False, id="other seed"),
        pytest.param([9] * 150 + [2] * 100, (10, 16), (None, None), True, id="only late batches differ"),
        pytest.param([6, 6, 9] * 50, (9, 12), (None, None), True, id="only one has batches of one size"),
        pytest.param([4] * 200, (16, 32), (1, 1), False, id="both have batches of one size"),
    ],
)
def test_numbered_batches_must_be_the_same(lengths, budgets, seeds, is_refused):
    samplers = [TokenBudget(budget, lengths, seed) for budget, seed in zip(budgets, seeds, strict=True)]
    first, second = (describe(DataLoader(range(len(lengths)), batch_sampler=one)).spec for one in samplers)
    assert is_same_dataset(first, second)
    for conflict in (position_conflict(first, second), position_conflict(second, first)):
        assert "same token budget" in conflict if is_refused else conflict is None
    of_earlier_release = first._replace(sample=first.sample._replace(batch_ends=None))
    assert position_conflict(first, of_earlier_release) is None


def spec_of(**columns):
    probe = probe_table(datasets.Dataset.from_dict(columns))
    return DataSpec(probe.fingerprints.current, "random", 1, 1, sample=probe.sample)


@pytest.mark.parametrize(("mean", "shape"), [(0, (40,)), (-30, (40,)), (0, (40, 3, 50)), (100, (40, 4))])
def test_floats_may_differ_by_rounding_only(mean, shape):
    first, second = np.random.default_rng(0).normal(mean, 1, (2, *shape))
    assert is_same_dataset(spec_of(x=first), spec_of(x=torch.tensor(first).bfloat16().float().numpy()))
    for other in (second, first[::-1], first * 1.1, -first):
        assert "'x' differ by more than rounding" in first_difference(spec_of(x=first), spec_of(x=other))


@pytest.mark.parametrize(
    ("columns", "difference"),
    [
        ({"text": list("ab")}, "it has 2 examples instead of 3"),
        ({"text": list("abc"), "weight": [np.nan, np.inf, None]}, "only one of them has the column 'weight'"),
        ({"text": list("abd")}, "the column 'text' differs, first seen at example 2"),
    ],
)
def test_first_difference_is_named(columns, difference):
    assert first_difference(spec_of(**columns), spec_of(text=list("abc"))) == difference
    json.dumps(spec_of(**columns), allow_nan=False)


def test_learners_share_a_dataset_whose_floats_are_rounded_differently(run, no_spare_data):
    run = run(expected_learners=2, min_quorum=2)
    scores = np.random.default_rng(0).normal(-100, 20, 40)
    trainers = [learner(run, who, table(40).add_column("labels", scores * (1 + 0.004 * who))) for who in range(2)]
    run.train(*trainers)
    assert reads(*trainers) == dict.fromkeys(range(40), 2)
    assert not run.lines("warning")


@pytest.mark.parametrize("version", [0, 1], ids=["release 0.4", "release 0.5"])
def test_run_with_earlier_file_keys_continues(run, tmp_path, monkeypatch, version):
    for file in range(4):
        table(240).shard(4, file).to_json(tmp_path / f"{file}.jsonl")
    pattern = str(tmp_path / "*.jsonl")
    stream = datasets.load_dataset("json", data_files=pattern, split="train", streaming=True, cache_dir=tmp_path)
    with monkeypatch.context() as earlier:
        with_files = streams._with_files
        earlier.setattr(streams, "_with_files", lambda *args: with_key_version(with_files(*args), version))
        first = run()
        first.train(before := learner(first, 0, stream, max_steps=8))
    second = run(may_extend=True)
    second.train(after := learner(second, 0, stream, max_steps=16))
    num_read = len(reads(before, after))
    assert num_read == reads(before, after).total() > len(reads(before)) > 0
    assert coverage(second) == [(num_read, 0, None)]
    assert {from_line(line).plan.spec.shards.version for line in second.lines("data_join")} == {version}
    assert not second.lines("warning")


def test_learners_with_other_columns_share_both_epochs(run, no_spare_data):
    run = run(expected_learners=2, min_quorum=2)
    trainers = [learner(run, 0, table(24)), learner(run, 1, table(24).add_column("labels", [0] * 24))]
    run.train(*trainers)
    assert reads(*trainers) == dict.fromkeys(range(24), 2)
    assert not run.lines("warning")


def test_declared_data_extends_a_stored_run(run, monkeypatch):
    first = run()
    first.train(learner(first, 0, table(12).add_column("labels", [0] * 12)))
    monkeypatch.setenv("HF_DILOCO_SAME_DATA", "1")
    second = run(may_extend=True)
    second.train(after := learner(second, 0, table(12).add_column("labels", [1] * 12), num_train_epochs=3))
    assert reads(after) == dict.fromkeys(range(12), 1)
    assert coverage(second) == [(36, 0, 0)]
    assert not second.lines("warning")
