"""Tests that reseeding differs across learners and restarts, while ranks with equal seeds stay equal."""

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


def test_rng_of_first_learner_is_unchanged():
    assert draws(1, 0, 0) == draws(1, 0, 0, num_updates=0)


def test_ranks_with_same_seed_keep_same_rng():
    assert draws(1, 2, 0) == draws(1, 2, 0) == draws(1, 2, 0, num_updates=3)


def test_rng_differs_across_learners_ranks_and_restarts():
    found = [draws(seed, learner_id, step) for seed in (0, 1) for learner_id in (0, 1, 2) for step in (0, 1)]
    assert len({value for values in found for value in values}) == 3 * len(found)
