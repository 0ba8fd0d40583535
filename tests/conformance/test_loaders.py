"""Tests that a Trainer with a custom dataloader trains on the same examples as it does under DDP."""

from collections import Counter

import pytest
import torch
from observed_script import BATCH_SIZE, Observer, make_trainer
from torch.utils.data import DataLoader, DistributedSampler
from two_ways import under_ddp, under_learners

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
