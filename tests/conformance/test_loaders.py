"""Tests that a Trainer with a custom dataloader trains on the same examples as it does under DDP."""

from collections import Counter
from functools import partial
from itertools import chain

import pytest
import torch
from observed_script import BATCH_SIZE, Observer, make_trainer
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset
from two_ways import under_ddp, under_learners

from hf_diloco import DiLoCoPlugin
from hf_diloco.data.readers.common_end import EqualBatches
from hf_diloco.data.readers.sequential import StreamReader
from hf_diloco.data.sources.custom_loaders import batch_stream_source
from hf_diloco.integrations.shared.distribution import agree_on_source
from hf_diloco.protocol.data_records import DataPlan

pytestmark = [pytest.mark.conformance, pytest.mark.distributed, pytest.mark.long]


def own_loader(worker):
    """Train with a custom `DistributedSampler` that bypasses Accelerate, as ms-swift does, and return the examples."""
    observer = Observer()
    trainer = make_trainer(worker, observer, num_train_epochs=2)
    data, args = trainer.train_dataset, trainer.args
    sampler = DistributedSampler(data, args.world_size, args.process_index, seed=7)
    loader = DataLoader(data, BATCH_SIZE, sampler=sampler, collate_fn=trainer.data_collator)
    loader.set_epoch = sampler.set_epoch
    trainer.get_train_dataloader = lambda: loader
    trainer.model.register_forward_pre_hook(observer.see_batch, with_kwargs=True)
    worker.attach(trainer)
    trainer.train()
    return observer.record["examples"]


def batches(records):
    return Counter(tuple(batch.tolist()) for record in records for batch in torch.tensor(record).split(BATCH_SIZE))


def test_custom_sampler_yields_each_example_once_per_epoch(tmp_path):
    ranks = under_ddp(tmp_path, own_loader)
    learners = under_learners(tmp_path, own_loader, settings={"min_quorum": 2})
    assert Counter(learners[0] + learners[1]) == Counter(ranks[0] + ranks[1]) == dict.fromkeys(range(48), 2)
    assert set(batches(learners).values()) == set(batches(ranks).values()) == {1}


class Counting(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


def unequal_streams(worker):
    """Return what a rank reads of its 4 or 6 batches: under DDP, with leases, and if the data is not distributed."""
    observer = Observer()
    trainer = make_trainer(worker, observer, max_steps=12)
    rank, group = trainer.args.process_index, torch.distributed.group.WORLD
    batches = list(range(4 + 2 * rank))
    loader = DataLoader(Counting([trainer.train_dataset[index] for index in batches]), collate_fn=trainer.data_collator)
    trainer.get_train_dataloader = lambda: loader
    trainer.model.register_forward_pre_hook(observer.see_batch, with_kwargs=True)
    trainer.train()

    source = agree_on_source(lambda _: batch_stream_source(batches, 1), DiLoCoPlugin(), group).source
    reader = StreamReader(source, DataPlan(source.spec), group)
    reader.queue.extend([(2, 3), (5, 13), (3, 5)])
    leased = []
    while reader.queue:
        leased += [[batch.epoch, batch.inputs] for batch in reader.batches()]

    equal, epochs = EqualBatches(), []
    for _ in range(3):
        steps = iter(partial(equal.take, iter(batches), 3, group), [])
        epochs.append(list(chain.from_iterable(steps)))
    return {"ddp": observer.record["examples"], "size": source.spec.epoch_size, "leased": leased, "epochs": epochs}


def test_ranks_with_unequal_streams_end_each_epoch_together_and_leave_nothing_out(tmp_path):
    short, long = under_ddp(tmp_path, unequal_streams)
    assert short["size"] == long["size"] == 6
    assert long["leased"] == [[0, 2], [0, 5], *([1, index] for index in range(6)), [2, 0], [0, 3], [0, 4]]
    assert short["leased"] == [[epoch, index % 4] for epoch, index in long["leased"]]
    for rank, size in ((short, 4), (long, 6)):
        assert list(map(len, rank["epochs"])) == [4, 4, 4]
        assert list(chain.from_iterable(rank["epochs"])) == rank["ddp"] == [index % size for index in range(12)]
