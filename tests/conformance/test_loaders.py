"""Tests that a Trainer with a custom dataloader trains on the same examples as it does under DDP."""

from collections import Counter

import pytest
import torch
from observed_script import BATCH_SIZE, Observer, make_trainer
from torch.utils.data import DataLoader, DistributedSampler
from two_ways import under_ddp, under_learners

from hf_diloco.data.readers.sequential import StreamReader
from hf_diloco.data.sources.custom_loaders import batch_stream_source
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


def unequal_streams(worker):
    """Read some positions of streams of 4 and 6 batches, and return each batch after its epoch."""
    rank = make_trainer(worker, Observer()).args.process_index
    source = batch_stream_source(list(range(4 + 2 * rank)), 1)
    reader = StreamReader(source, DataPlan(source.spec), torch.distributed.group.WORLD)
    reader.queue.extend([(2, 3), (5, 9)])
    read = []
    while reader.queue:
        read += [[batch.epoch, batch.inputs] for batch in reader.batches()]
    return read


def test_ranks_with_unequal_streams_end_each_epoch_together(tmp_path):
    first, second = under_ddp(tmp_path, unequal_streams)
    assert first == second == [[0, 2], [1, 1], [1, 2], [1, 3], [2, 0]]
