"""Tests for the start method of DataLoader workers during training."""

import multiprocessing

import pytest

from hf_diloco.learner import data_workers

pytestmark = pytest.mark.fast


@pytest.fixture(autouse=True)
def _restore_start_method():
    data_workers.unshield()  # an earlier test may have left a learner open
    previous = multiprocessing.get_start_method(allow_none=True)
    yield
    multiprocessing.set_start_method(previous, force=True)


@pytest.mark.parametrize(
    ("chosen", "in_training", "afterwards"),
    [(None, "fork", "forkserver"), ("fork", "fork", "fork"), ("spawn", "spawn", "spawn")],
)
def test_only_the_fork_server_is_replaced_during_training(chosen, in_training, afterwards):
    multiprocessing.set_start_method(chosen, force=True)
    data_workers.shield()
    method = multiprocessing.get_start_method()
    data_workers.unshield()
    assert (method, multiprocessing.get_start_method()) == (in_training, afterwards)
