"""Reseeding separates learners and restarts, and keeps the relation between the ranks of one learner."""

import random

import numpy as np
import pytest
import torch
from transformers import set_seed

from hf_diloco.learner.randomness import LearnerRandomness

pytestmark = pytest.mark.fast


def draws(seed, *key, num_updates=1):
    set_seed(seed)
    randomness = LearnerRandomness(*key)
    for _ in range(num_updates):
        randomness.update()
    return random.random(), np.random.rand(), torch.rand(()).item()


def test_first_learner_is_unchanged():
    assert draws(1, 0, 0) == draws(1, 0, 0, num_updates=0)


def test_equal_ranks_stay_equal():
    assert draws(1, 2, 0) == draws(1, 2, 0) == draws(1, 2, 0, num_updates=3)


def test_learners_ranks_and_restarts_differ():
    found = [draws(seed, learner_id, step) for seed in (0, 1) for learner_id in (0, 1, 2) for step in (0, 1)]
    assert len({value for values in found for value in values}) == 3 * len(found)
