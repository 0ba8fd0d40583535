"""Tests that compare the compiled kernels with the PyTorch implementation and fuzz them for memory errors."""

import ctypes
import mmap

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from hf_diloco import SyncerConfig
from hf_diloco.algorithm import codec
from hf_diloco.algorithm.arithmetic import Arithmetic
from hf_diloco.algorithm.codec import Encoded
from hf_diloco.algorithm.kernels import fused
from hf_diloco.algorithm.kernels.pool import Pool
from hf_diloco.algorithm.orthogonalize import orthogonalize_
from hf_diloco.core.encodings import ENCODINGS
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.settings import MERGE_RULES, WIRE_FORMATS
from hf_diloco.errors import MessageError
from hf_diloco.protocol.messages import Version
from hf_diloco.storage.global_model.state import GlobalState

pytestmark = pytest.mark.fast

REFERENCE = Arithmetic()
FUSED = fused.FusedArithmetic(Pool(1))
THREADED = fused.FusedArithmetic(Pool(3))
SHAPES = {
    "embed.weight": (50, 24),
    "tall": (203, 70),
    "wide": (64, 256),
    "adapter": (90, 8),
    "experts": (2, 32, 40),
    "convolution": (33, 3, 3, 3),
    "bias": (1500,),
    "scalar": (),
}

every_format = pytest.mark.parametrize("wire_format", ENCODINGS)
seeds = st.integers(0, 2**32 - 1)
sizes = st.integers(1, 3000) | st.sampled_from([127, 128, 129, 1024, 2048])
shape_lists = st.lists(st.tuples(st.integers(1, 9), st.integers(1, 300) | st.just(128)), min_size=1, max_size=4)


@pytest.fixture(autouse=True, scope="module")
def small_tasks():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(fused, "_TASK_VALUES", 1024)
        patch.setattr(fused, "_ROW_TASK_BLOCKS", 3)
        patch.setattr(fused, "_MIN_TASK_BLOCKS", 2)
        yield


def normal(size, seed):
    return torch.randn(size, generator=torch.Generator().manual_seed(seed))


def awkward(size, seed):
    """Generate finite edge-case inputs, including zeros, rounding ties and magnitudes near the limits of fp32."""
    random = np.random.default_rng(seed)
    values = random.standard_normal(size) if seed % 3 else random.integers(-254, 255, size) / 256
    values *= 2.0 ** random.choice([-140, -120, -20, -10, 0, 60, 127.5]) * (
        random.random(size) > random.choice([0, 0.3])
    )
    largest = np.finfo(np.float32).max
    return torch.from_numpy(values.clip(-largest, largest).astype(np.float32))


def encoded(values, wire_format):
    return Encoded(codec.encode(values, wire_format), wire_format, len(values))


def fragment_of(shapes):
    return FragmentLayout.build({f"t{index}": shape for index, shape in enumerate(shapes)}, 1).fragments[0]


def assert_identical(found, expected):
    """Assert that two tensors are bitwise identical, treating all NaNs as equal."""
    assert torch.equal(found.isnan(), expected.isnan())
    assert torch.equal(found[~found.isnan()].view(torch.int32), expected[~expected.isnan()].view(torch.int32))


@every_format
@settings(max_examples=60)
@given(sizes, seeds)
def test_encoding_matches_reference(wire_format, size, seed):
    values = awkward(size, seed)
    minus = torch.zeros(size) if seed % 2 else values / 3
    expected = REFERENCE.encode_difference(values, minus, wire_format)
    assert torch.equal(THREADED.encode_difference(values, minus, wire_format), expected)


def test_int2_rounds_like_the_reference(monkeypatch):
    """Use many blocks, because a different summation order changes only about one block in 10,000."""
    monkeypatch.setattr(fused, "_TASK_VALUES", 1 << 20)
    values = normal(1 << 23, 0)
    expected = codec.encode(values, "int2")
    assert torch.equal(FUSED.encode_difference(values, torch.zeros_like(values), "int2"), expected)


@every_format
@pytest.mark.parametrize("bad", [float("nan"), float("inf"), -float("inf")])
@pytest.mark.parametrize("position", [5, 1299])
def test_non_finite_values_are_preserved_or_rejected(wire_format, bad, position):
    values = normal(1300, 0)
    values[position] = bad
    if wire_format.startswith("int"):
        with pytest.raises(ValueError, match="cannot carry NaN or infinity"):
            THREADED.encode_difference(values, torch.zeros(1300), wire_format)
        return
    data = THREADED.encode_difference(values, torch.zeros(1300), wire_format)
    assert_identical(
        codec.decode(data, wire_format, (1300,)), values.to(torch.bfloat16 if "bf" in wire_format else values).float()
    )


@every_format
@settings(max_examples=30)
@given(sizes, seeds, st.booleans(), st.booleans())
def test_advance_kernel_matches_reference(wire_format, size, seed, has_own, corrects):
    own = encoded(normal(size, seed), wire_format) if has_own else None
    arguments = normal(size, seed + 1), encoded(awkward(size, seed), wire_format), own
    found, expected = torch.zeros(2, 2, size)
    found_digest = THREADED.advance(*arguments, found[0], found[1] if corrects else None)
    assert found_digest == REFERENCE.advance(*arguments, expected[0], expected[1] if corrects else None)
    assert_identical(found, expected)


@pytest.mark.parametrize("make", [Arithmetic, lambda: fused.FusedArithmetic(Pool(3))], ids=["tensor", "fused"])
def test_flushing_denormals_changes_no_result(make):
    anchor, zeros = torch.full([5000], 1e-40), torch.zeros(5000)
    expected = codec.encode(anchor, "fp32")
    arithmetic = make()  # its threads start while denormals are flushed
    assert torch.set_flush_denormal(True)
    try:
        digest = arithmetic.advance(anchor, encoded(zeros, "bf16"), None, torch.empty(5000), None)
        difference = arithmetic.encode_difference(anchor, zeros, "fp32")
        assert not (anchor * 1).view(torch.int32).any()  # the script's setting is restored
    finally:
        torch.set_flush_denormal(False)
    assert digest == codec.digest(anchor)
    assert torch.equal(difference, expected)


@every_format
@settings(max_examples=30)
@given(shape_lists, seeds)
def test_row_norms_match_reference(wire_format, shapes, seed):
    fragment = fragment_of(shapes)
    update = encoded(awkward(fragment.num_parameters, seed), wire_format)
    found = THREADED.row_norms(fragment, update)
    torch.testing.assert_close(found, REFERENCE.row_norms(fragment, update), rtol=1e-6, atol=0)


@pytest.mark.parametrize("rule", ["rda", "rda-per-tensor", "average"])
@settings(max_examples=30)
@given(
    shape_lists,
    seeds,
    st.lists(st.tuples(st.floats(0.01, 100), st.sampled_from([0, 1e-36, 1, 1e6])), min_size=1, max_size=4),
)
def test_merge_matches_reference(rule, shapes, seed, updates):
    fragment = fragment_of(shapes)
    results = []
    for arithmetic in (THREADED, REFERENCE):
        accumulator = arithmetic.new_accumulator(fragment, rule, torch.full([fragment.num_parameters + 1], torch.nan))
        for index, (weight, scale) in enumerate(updates):
            accumulator.add(encoded(scale * (3 + normal(fragment.num_parameters, seed + index)), "bf16"), weight)
        results.append(accumulator.result())
        assert accumulator.buffer[-1].isnan()
    torch.testing.assert_close(*results, rtol=0, atol=1e-5 * max(scale for _, scale in updates))


@settings(max_examples=40)
@given(st.integers(1, 140), st.integers(1, 140), seeds, st.sampled_from([0, 1e-20, 1e-3, 1e25]))
def test_orthogonalization_matches_reference(height, width, seed, scale):
    fragment = fragment_of([(3,), (height, width), (5,)])
    expected = scale * normal(fragment.num_parameters, seed)
    found = guarded(expected, at_end=True)
    THREADED.orthogonalize_(found, fragment, "int4")
    orthogonalize_(expected, fragment, "int4")
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-4 * scale)


def run_merges(arithmetic, config, learner_counts=(3, 1, 2, 3)):
    layout = FragmentLayout.build(SHAPES, 1)
    size = layout.num_parameters
    state = GlobalState(layout, config)
    state.arithmetic = arithmetic
    state.set_initial(0, normal(size, 0))
    for step, num_learners in enumerate(learner_counts, 1):
        before = state.published[0].clone()
        accumulator = state.new_accumulator(0)
        for learner in range(num_learners):
            update = encoded(normal(size, 10 * step + learner) / 100, config.wire_format)
            accumulator.add(state.pseudogradient(0, update, stale_anchor=learner == 1), 1.0 + learner)
        state.merge(0, accumulator.result(), Version(1, step), dict.fromkeys(range(num_learners), "update"))
        (encoding,) = state.differences[0].formats_since(Version(1, step - 1))
        difference = Encoded(state.differences[0].newest(), encoding, size)
        assert REFERENCE.advance(before, difference, None, torch.empty(size), None) == state.digests[0]
        assert codec.digest(state.published[0]) == state.digests[0]
    return state


@pytest.mark.parametrize(
    "options",
    [
        *({"wire_format": name} for name in WIRE_FORMATS),
        *({"merge": rule} for rule in MERGE_RULES),
        {"preset": "paper", "wire_format": "fp32"},
        {"outer_momentum": 0, "outer_lr": 1, "outer_boost": 1},
    ],
    ids=str,
)
def test_outer_steps_match_for_any_thread_count(options):
    reference, single, threaded = (run_merges(one, SyncerConfig(**options)) for one in (REFERENCE, FUSED, THREADED))
    assert single.digests == threaded.digests
    assert single.live_tensors(0).keys() == reference.live_tensors(0).keys()
    for name in reference.live_tensors(0).keys() - {"published"}:  # which may round to a neighboring level
        assert_identical(threaded.live_tensors(0)[name], single.live_tensors(0)[name])
        torch.testing.assert_close(single.live_tensors(0)[name], reference.live_tensors(0)[name], rtol=0, atol=5e-6)


def test_merging_single_update_returns_it_unchanged():
    fragment = fragment_of(SHAPES.values())
    update = encoded(normal(fragment.num_parameters, 0), "int4")
    accumulator = THREADED.new_accumulator(fragment, "rda", None)
    accumulator.add(update, 7.0)
    assert_identical(accumulator.result(), codec.decode(update.data, "int4", (fragment.num_parameters,)))


def guarded(tensor, *, at_end):
    """Copy a vector next to an inaccessible memory page, so that an out-of-bounds access crashes the test."""
    num_bytes = tensor.numel() * tensor.element_size()
    length = (num_bytes // mmap.PAGESIZE + 3) * mmap.PAGESIZE
    region = mmap.mmap(-1, length)
    address = ctypes.addressof(ctypes.c_char.from_buffer(region))
    for page in (address, address + length - mmap.PAGESIZE):
        assert ctypes.CDLL(None).mprotect(ctypes.c_void_p(page), ctypes.c_size_t(mmap.PAGESIZE), 0) == 0
    offset = length - mmap.PAGESIZE - num_bytes if at_end else mmap.PAGESIZE
    return torch.frombuffer(region, dtype=tensor.dtype, count=tensor.numel(), offset=offset).copy_(tensor)


def outcome(function, *arguments):
    try:
        return function(*arguments)
    except MessageError:
        return None


@every_format
@settings(max_examples=80)
@given(shape_lists, seeds, st.sampled_from([0, 0, 0, 0, -1, 1, -36, 66]), st.sampled_from([0, 3, 10**4]), st.booleans())
def test_fuzzed_payloads_decode_like_the_reference(wire_format, shapes, seed, extra_bytes, num_changed, at_end):
    fragment = fragment_of(shapes)
    size = fragment.num_parameters
    random = np.random.default_rng(seed)
    data = codec.encode(normal(size, seed), wire_format).numpy()
    data = np.resize(data, max(len(data) + extra_bytes, 1))
    data[random.integers(len(data), size=num_changed)] = random.integers(256, size=num_changed)
    expected = outcome(codec.decode, torch.from_numpy(data), wire_format, (size,))
    payload = Encoded(guarded(torch.from_numpy(data), at_end=at_end), wire_format, size)
    anchor, value, correction, total = (guarded(torch.full([size], -0.0), at_end=at_end) for _ in range(4))

    advanced = outcome(THREADED.advance, anchor, payload, payload, value, correction)
    norms = outcome(THREADED.row_norms, fragment, payload)
    outcome(THREADED.combine, fragment, total, payload, "set", np.ones(sum(rows for rows, _ in shapes)))

    assert (advanced is None) == (norms is None) == (expected is None)
    if expected is not None:
        assert_identical(value, expected)
        assert_identical(total, expected)
        assert norms.isfinite().all() == expected.isfinite().all()


def test_mismatched_operands_are_rejected():
    with pytest.raises(ValueError, match="expected 300 fp32 values"):
        FUSED.encode_difference(torch.zeros(300), torch.zeros(299), "bf16")
    with pytest.raises(ValueError, match="expected 300 fp32 values"):
        FUSED.encode_difference(torch.zeros(300), torch.zeros(300, dtype=torch.bfloat16), "bf16")
    with pytest.raises(MessageError, match="unknown wire format"):
        FUSED.row_norms(fragment_of([(2, 2)]), Encoded(torch.zeros(16, dtype=torch.uint8), "fp8", 4))
    with pytest.raises(MessageError, match="300 values in bf16 are 600 bytes"):
        FUSED.advance(torch.zeros(300), encoded(torch.zeros(200), "bf16"), None, torch.empty(300), None)
