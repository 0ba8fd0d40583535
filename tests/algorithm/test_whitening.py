"""Tests the arithmetic of damped merges against its equations."""

import threading

import pytest
import torch

from hf_diloco.algorithm.arithmetic import Arithmetic
from hf_diloco.algorithm.damping import Damping
from hf_diloco.algorithm.kernels import recorded_arithmetic
from hf_diloco.algorithm.kernels.pool import Pool
from hf_diloco.algorithm.matrix_shapes import typical_width
from hf_diloco.algorithm.threads import run_tasks
from hf_diloco.algorithm.whitening import whiten_
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.messages import Shares, Version
from hf_diloco.storage.global_model.state import GlobalState

pytestmark = pytest.mark.fast


def skewed(*shape):
    """Return noise with one dominant direction."""
    return torch.randn(shape, generator=torch.Generator().manual_seed(0)) + 1


def whitened(tensor, block_rows=1000, name="weight", map_tasks=map):
    (fragment,) = FragmentLayout.build({name: tensor.shape}, 1).fragments
    step = tensor.flatten().clone()
    whiten_(step, fragment, Damping(0.5, block_rows), map_tasks)
    return step.view_as(tensor)


def by_svd(block, gain=2, min_gain=0.5):
    left, values, right = torch.linalg.svd(block.double(), full_matrices=False)
    squares = values.square() / values.square().mean()
    return ((left * values * (min_gain + (gain - min_gain) * 1.2 / (squares + 0.2))) @ right).float()


def assert_close(found, expected):
    assert (found - expected).norm() < 1e-4 * expected.norm()


@pytest.mark.parametrize("shape", [(40, 70), (70, 40), (300, 600), (600, 300), (1, 9)])
def test_whole_matrix_follows_the_equation(shape):
    assert_close(whitened(skewed(*shape)), by_svd(skewed(*shape)))


def test_smaller_blocks_take_shorter_steps():
    matrix = skewed(63, 100)
    expected = torch.cat([by_svd(block, gain=2**0.5) for block in matrix.split(4)])
    assert_close(whitened(matrix, block_rows=4), expected)
    assert_close(whitened(matrix.T, block_rows=4), expected.T)


def test_embeddings_experts_convolutions_and_vectors():
    assert_close(whitened(skewed(90, 40), name="embed_tokens.weight"), by_svd(skewed(90, 40)))
    assert_close(whitened(skewed(3, 20, 30)), torch.stack([by_svd(expert) for expert in skewed(3, 20, 30)]))
    assert_close(whitened(skewed(8, 4, 3, 3)).flatten(1), by_svd(skewed(8, 4, 3, 3).flatten(1)))
    assert torch.equal(whitened(skewed(50)), skewed(50))


@pytest.mark.parametrize("scale", [0, 1e-30, 1e-12, 1, 1e17, 1e19])
def test_degenerate_update_stays_bounded_and_keeps_its_zero_rows(scale):
    matrix = torch.zeros(64, 300)
    matrix[:3] = scale
    result = whitened(matrix)
    assert not result[3:].any()
    assert 0.5 * scale <= result[:3].min() <= result.max() <= 2.001 * scale


@pytest.mark.parametrize("block_rows", [32, 600])
def test_result_does_not_depend_on_the_threads(block_rows):
    matrix = skewed(1100, 600)
    assert torch.equal(whitened(matrix, block_rows, map_tasks=Pool(3).map), whitened(matrix, block_rows))


@pytest.mark.parametrize("has_run_pytorch", [False, True])
def test_threads_of_a_pool_use_one_thread_each(has_run_pytorch):
    pool, barrier, previous = Pool(3), threading.Barrier(3), torch.get_num_threads()

    def count_threads(_):
        barrier.wait(timeout=60)  # so that each thread takes one task
        return torch.get_num_threads()

    torch.set_num_threads(2)
    try:
        if has_run_pytorch:
            assert list(pool.map(count_threads, range(3))) == [2, 2, 2]
        assert run_tasks(count_threads, range(3), pool.map) == [1, 1, 1]
        assert torch.get_num_threads() == 2
    finally:
        torch.set_num_threads(previous)


@pytest.mark.parametrize("arithmetic", [Arithmetic.name, "fused-1-fp32"])
@pytest.mark.parametrize("num_learners", [1, 4])
def test_merge_takes_its_share_of_the_whitened_step_unless_one_learner_is_left(arithmetic, num_learners):
    boost, gain = 0.5 ** (1 / 3), 2**1.25
    update = skewed(64, 96)
    state = GlobalState(FragmentLayout.build({"weight": update.shape}, 1), SyncerConfig())
    state.arithmetic = recorded_arithmetic(arithmetic)
    shares = Shares(num_learners, step_scale=0.5)
    state.merge(0, update.flatten().clone(), Version(1, 24), {0: ""}, shares, damping=Damping(0.5, 64))
    expected = boost * by_svd(update, gain, 1 / gain) if num_learners > 1 else update
    assert_close(state.values[0].view_as(update), -0.5 * expected)


def test_width_is_that_of_most_parameters():
    assert typical_width([(1000, 64), (8, 64), (8, 64), (64,), (), (0, 5)]) == 64
    assert typical_width([(8, 128, 256), (128, 8)]) == 128
    assert typical_width([(5000,), (40, 40)]) == 1
