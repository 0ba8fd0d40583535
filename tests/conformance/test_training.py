"""Tests that compare DiLoCo with DDP on seeded combinations of arguments, schedulers, datasets and faults."""

import math
import os
import random
from collections import Counter

import pytest
from observed_script import BATCH_SIZE, FAULT_STEP, PEAK_RATE, TORCH_SCHEDULERS, observed, saved_digest
from two_ways import intended, under_ddp, under_learners

from hf_diloco.learner.result_record import RECORD

pytestmark = [
    pytest.mark.conformance,
    pytest.mark.distributed,
]

UNTRAINED_LOSS = math.log(96)
SETTINGS = {
    None: {"min_quorum": 2},  # no update is late, so no step is repeated
    "stop": {},
    "kill": {"sync_every": 60, "link_timeout_seconds": 0.5},  # most of the killed learner's steps are lost
}


def draw(seed):
    rng = random.Random(seed)
    fault = rng.choice([None, None, "kill", "stop"])
    strategy = rng.choice(["no", "epoch", "epoch"])
    return {
        "fault": fault,
        "size": 96 if fault else rng.choice([32, 64, 96]),  # half an epoch is whole steps
        "data": rng.choice(["list", "table"]),
        "scheduler": rng.choice(["linear", "cosine", "polynomial", *TORCH_SCHEDULERS]),
        "num_train_epochs": rng.choice([3, 3.5, 5]),
        "gradient_accumulation_steps": 1 if fault else rng.choice([1, 2]),
        "dataloader_drop_last": rng.random() < 0.3,
        "warmup_steps": rng.choice([0, 0.25]),
        "eval_strategy": strategy,
        "save_strategy": rng.choice(["no", strategy]),
        "seed": rng.randrange(100),
    }


CASES = {
    "many short epochs": {"size": 16, "num_train_epochs": 8, "eval_strategy": "epoch", "save_strategy": "epoch"},
    "kill, finite scheduler": {"fault": "kill", "size": 64, "num_train_epochs": 2, "scheduler": "OneCycleLR"},
    "kill, recursive scheduler": {"fault": "kill", "size": 64, "num_train_epochs": 2, "scheduler": "CosineAnnealingLR"},
    "stop": {"fault": "stop", "size": 48, "num_train_epochs": 2.5},
}


@pytest.mark.parametrize(
    "options",
    [
        *(pytest.param(options, id=name) for name, options in CASES.items()),
        *(pytest.param(draw(seed), id=f"seed {seed}", marks=pytest.mark.long) for seed in range(12)),
    ],
)
def test_observed_training_state_matches_ddp(tmp_path, options):
    fault = options.get("fault")
    ranks = under_ddp(tmp_path, observed, **options)
    learners = under_learners(tmp_path, observed, settings=SETTINGS[fault], **options)
    check_examples(learners, ranks, options)
    for learner in learners:
        assert learner["epochs"] == sorted(learner["epochs"])
        check_rates(learner["rates"], ranks[0]["rates"], options)
    for learner in learners[:1] if fault else learners:
        assert learner["events"] == ranks[0]["events"]
        assert learner["state"] == ranks[0]["state"]
        assert learner["model"] == saved_digest(tmp_path / "learners" / "out")
        intended("Final weights")
        assert UNTRAINED_LOSS - learner["loss"] > (UNTRAINED_LOSS - ranks[0]["loss"]) / 4
    assert ranks[0]["model"] == ranks[1]["model"] == saved_digest(tmp_path / "ddp" / "out")
    check_files(tmp_path / "learners" / "out", tmp_path / "ddp" / "out", has_stopped=fault == "stop")


def test_ddp_checkpoint_resumes_at_saved_epoch(tmp_path):
    options = {"size": 48, "num_train_epochs": 4, "save_strategy": "epoch"}
    under_ddp(tmp_path, observed, stop_at_epoch=3, **options)
    resume = str(tmp_path / "ddp" / "out" / "checkpoint-18")
    ranks = under_ddp(tmp_path, observed, resume=resume, **options)
    learners = under_learners(tmp_path, observed, settings=SETTINGS[None], resume=resume, **options)
    assert examples(learners) == examples(ranks) == dict.fromkeys(range(48), 1)
    for learner in learners:
        assert learner["events"] == ranks[0]["events"]
        assert all(rate <= PEAK_RATE / 4 for _, rate in learner["rates"])


def examples(records):
    return Counter(number for record in records for number in record["examples"])


def check_examples(learners, ranks, options):
    found, expected = examples(learners), examples(ranks)
    if options.get("fault"):
        intended("Repeated examples")
        assert not expected - found
    else:
        assert found == expected


def check_rates(found, expected, options):
    """Assert that the learning rate schedule matches DDP to within about one step, aligned by examples seen."""
    intended("Steps")
    step = 2 * BATCH_SIZE * options.get("gradient_accumulation_steps", 1) / options["size"]
    expected = [[0, 0], [0, PEAK_RATE], *expected]
    for epoch, rate in found:
        # state.epoch waits at the end of an epoch. After the last one, which may be a fraction, no rate is used.
        if epoch % 1 and epoch != options["num_train_epochs"]:
            near = [value for at, value in expected if abs(at - epoch) <= 1.5 * step]
            assert min(near) - 1e-6 <= rate <= max(near) + 0.02 * PEAK_RATE, epoch
    rates = [rate for _, rate in found[:-1]]  # the last one is never used
    falling = rates[rates.index(max(rates)) :] if rates else []
    assert falling == sorted(falling, reverse=True)


def check_files(found, expected, *, has_stopped):
    intended("Output directory")
    results = {name for name in os.listdir(expected) if not name.startswith("checkpoint-")}
    checkpoints = sorted(set(os.listdir(expected)) - results, key=lambda name: int(name.rpartition("-")[2]))
    of_learners = {"learner-0", "learner-1", RECORD}
    if has_stopped:  # That learner has a last checkpoint of its own.
        of_learners.add(f"checkpoint-{FAULT_STEP}")
    assert set(os.listdir(found)) - of_learners == results | set(checkpoints[-1:])
    assert checkpoint_files(found / "learner-0") == checkpoint_files(expected)


def checkpoint_files(directory):
    return {path.name for path in directory.glob("checkpoint-*/*") if not path.name.startswith("rng_state")}
