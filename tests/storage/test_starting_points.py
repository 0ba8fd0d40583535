"""Tests the size of a slow learner's downloads after a run was stopped, extended or restored."""

import pytest
import torch

from hf_diloco import SyncerConfig
from hf_diloco.algorithm.codec import digest
from hf_diloco.algorithm.grid import decode_exactly
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.protocol.messages import EXACT_FORMAT, CatchUp, KeptCopies, Publication, Version
from hf_diloco.storage.global_model.starting_points import StartingPoints
from hf_diloco.storage.global_model.state import GlobalState

pytestmark = pytest.mark.fast

SIZE = 4096
KEPT = KeptCopies(old=(1,), expects_checkpoints=True)


def new_state(directory, previous=None):
    state = GlobalState(FragmentLayout.build({"w": (SIZE,)}, 1), SyncerConfig(), directory=directory)
    if previous is None:
        state.set_initial(0, torch.randn(SIZE, generator=torch.Generator().manual_seed(0)))
    else:
        state.load_fragment(0, previous.save_fragment(0))
    return state


def merge(state, outer_step):
    state.keep_copies(0, KEPT)
    update = 1e-3 * torch.randn(SIZE, generator=torch.Generator().manual_seed(outer_step))
    state.merge(0, update, Version(1, outer_step), {0: "a"})


def download(state, base=None, **fields):
    message = Publication(
        fragment_index=0, version=state.versions[0], base=base, merged_updates=(), closed_round=None, **fields
    )
    return state.fill(message)


def join(state, loaded):
    return download(state, catch_up=CatchUp(1, "int2", digest=digest(loaded), max_coarse_steps=96))[0]


def test_run_without_its_initial_parameters_has_small_first_and_last_downloads(tmp_path):
    finished = new_state(tmp_path)
    merge(finished, 1000)
    finished.copies.clear()
    state = new_state(tmp_path, finished)
    merge(state, 1024)
    first = join(state, finished.published[0])
    assert first.rounding == ("int2", True)

    merge(state, 1048)
    state.round_final(0, Version(1, 1049), state.starting_points.reference(0))
    _, payload = download(state, first.version, catch_up=CatchUp(1, EXACT_FORMAT, is_rounded=True))
    assert 8 * len(payload) / SIZE < 9
    received = torch.empty(SIZE)
    decode_exactly(payload, state.copies.load(0, 1, first.version), received)
    assert torch.equal(received, state.published[0])


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(("returns_at", "wire_format"), [(1096, "int2"), (1097, "int8")])
def test_checkpoint_of_a_stop_needs_only_a_difference(tmp_path, dtype, returns_at, wire_format):
    stopped = new_state(tmp_path)
    initial = stopped.published[0].clone()
    merge(stopped, 1000)
    download(stopped, is_kept=True)
    checkpoint = stopped.published[0].to(dtype, copy=True)
    # The learner exits before this merge arrives.
    merge(stopped, 1001)
    download(stopped, is_kept=True)

    state = new_state(tmp_path, stopped)
    merge(state, returns_at)
    assert join(state, checkpoint).rounding == (wire_format, True)
    assert join(state, initial).rounding == ("int8", True)
    assert join(state, checkpoint + 1).rounding == ("int8", False)


@pytest.mark.parametrize(("free_bytes", "is_stored"), [(36 * SIZE, True), (36 * SIZE - 1, False)])
def test_stop_leaves_room_for_its_checkpoint(tmp_path, monkeypatch, free_bytes, is_stored):
    monkeypatch.setattr("hf_diloco.storage.global_model.starting_points.free_bytes", lambda _: free_bytes)
    points, value = StartingPoints(tmp_path, SIZE), torch.ones(SIZE)
    points.save_at_stop(0, value, digest(value), 5)
    assert (points.find(0, digest(value)) is not None) == is_stored
