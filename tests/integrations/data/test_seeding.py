"""Tests that the learners of a run prepare the same data, even if their script sets no seed."""

import numpy as np
import pytest
import torch
from datasets import Dataset

from hf_diloco.integrations.autoattach.seeding import seed_from_run

pytestmark = pytest.mark.fast


@pytest.mark.parametrize(
    ("variable", "value", "is_same"),
    [
        ("HF_DILOCO_LEARNER_ID", "1", True),
        ("HF_DILOCO_TOKEN", "another run", False),
        ("HF_DILOCO_TOKEN", "", False),
        ("HF_DILOCO_DISTRIBUTE_DATA", "0", False),
        ("WORLD_SIZE", "2", False),
    ],
)
def test_unseeded_shuffles_agree_within_a_run(monkeypatch, variable, value, is_same):
    def prepare(entropy):
        np.random.seed(entropy)
        torch.manual_seed(entropy)
        seed_from_run()
        split, _ = torch.utils.data.random_split(range(50), [40, 10])
        return list(Dataset.from_dict({"a": range(50)}).shuffle()["a"]), list(split)

    monkeypatch.setenv("HF_DILOCO_TOKEN", "secret")
    first = prepare(0)
    monkeypatch.setenv(variable, value)
    assert [one == other for one, other in zip(first, prepare(1), strict=True)] == [is_same] * 2
