"""Tests for measuring the overlap between learners, from the inputs of their models to the syncer's warning."""

from types import SimpleNamespace

import msgspec
import numpy as np
import pytest
import torch

from hf_diloco.data.leases.coverage import Coverage
from hf_diloco.data.overlap.digests import ExampleDigests
from hf_diloco.data.overlap.sample import SAMPLE_SIZE, Part, TrainedSample
from hf_diloco.data.partition.assignment import shard_positions
from hf_diloco.errors import MessageError
from hf_diloco.learner.data.overlap import OverlapReporter
from hf_diloco.protocol import messages as ms
from hf_diloco.syncer.data.overlap import OverlapCheck

pytestmark = pytest.mark.fast


class World:
    """Learners that report directly to a syncer's check. An example is a single token."""

    def __init__(self, *coverage):
        self.warnings, self.notified, self.reports = [], [], []
        self.is_linked = True
        self.peers, self.parts, self.stopped = {}, {}, set()
        links = SimpleNamespace(send=self.send)
        tape = SimpleNamespace(warn=lambda text, learner_ids: self.warnings.append(text))
        self.check = OverlapCheck(links, tape, lambda: coverage)

    def send(self, learner_ids, message):
        self.notified.extend(learner_ids)
        if isinstance(message, ms.Refused):
            self.stopped.update(learner_ids)

    def reporter(self, learner_id):
        def send(report):
            if self.is_linked:
                self.reports.append(report)
                self.check.take(learner_id, report, self.peers.get(learner_id, ()), self.parts.get(learner_id))
            return self.is_linked

        return OverlapReporter(torch.nn.Identity(), send)

    def train(self, parts, *, epoch=0, is_verified=False):
        """Train one learner on each part, side by side, and return the final measurement."""
        reporters = [self.reporter(learner_id) for learner_id in range(len(parts))]
        for batches in zip(*(np.array_split(part, 20) for part in parts), strict=True):
            for reporter, batch in zip(reporters, batches, strict=True):
                reporter.leased_epoch, reporter.is_verified = epoch, is_verified
                reporter.observe({"input_ids": torch.tensor(batch)[:, None]})
                reporter.step()
        for reporter in reporters:
            reporter.finish()
        self.check.measure()
        return self.check.latest


def planted(num_learners, size, share):
    """Return parts in random orders, in each of which ``share`` of the examples are common to all."""
    generator, num_common = np.random.default_rng(0), round(share * size)
    parts = (np.r_[:num_common, who * size + num_common : (who + 1) * size] for who in range(num_learners))
    return [generator.permutation(part) for part in parts]


@pytest.mark.parametrize(
    ("num_learners", "size", "share"), [(2, 500, 0.2), (2, 30_000, 0.2), (8, 3000, 0.2), (2, 64, 1)]
)
def test_planted_overlap_is_measured(num_learners, size, share):
    world = World()
    overlap = world.train(planted(num_learners, size, share))
    assert overlap.shared == pytest.approx(share, abs=0.03)
    assert overlap.unexplained == pytest.approx(share * (1 - 1 / num_learners), abs=0.03)
    assert set(world.notified) == set(overlap.learner_ids) == set(range(num_learners))
    assert 1 <= len(world.warnings) <= 3
    assert world.check.snapshot().num_entries <= SAMPLE_SIZE


def test_overlap_is_told_from_duplicates_in_the_same_run():
    duplicates = np.split(np.random.default_rng(1).permutation(np.tile(np.arange(-1000, 0), 2)), 2)
    overlap = World().train([np.r_[pair] for pair in zip(planted(2, 3000, 0.4), duplicates, strict=True)])
    assert overlap.repeated == pytest.approx(2200 / 8000)
    assert overlap.unexplained == pytest.approx(1200 / 8000, abs=0.02)


def test_only_the_overlapping_learners_are_named():
    assert World().train([np.arange(500), np.arange(500, 1000), np.arange(500)]).learner_ids == (0, 2)


@pytest.mark.parametrize(("peers", "stopped"), [({}, set()), ({2: [0, 1]}, {2}), ({1: [0], 2: [1]}, set())])
def test_learner_is_stopped_only_if_it_repeats_its_peers(peers, stopped):
    world = World()
    world.peers = peers
    world.train([np.arange(500), np.arange(500, 1000), np.arange(500)])
    assert world.stopped == stopped


def test_stopped_learner_may_return_with_other_examples():
    world = World()
    world.check.take(0, ms.TrainedExamples(digests=tuple(range(500)), limit=1000))
    for digests, stopped in [(range(500), {1}), (range(500, 1000), set())]:
        world.stopped = set()
        world.check.take(1, ms.TrainedExamples(digests=tuple(digests), limit=1000), [0])
        assert world.stopped == stopped


@pytest.mark.parametrize(
    ("parts", "is_known", "expected"),
    [
        ({0: Part(None, 0), 2: Part(None, 1)}, True, True),
        ({0: Part(None, 0), 2: Part(None, 0)}, True, False),
        ({0: Part(None, 0), 1: Part(None, 1)}, True, False),
        ({0: Part("data", 0), 2: Part("data", 2)}, False, True),
        ({0: Part("data", 0), 2: Part("data", 2)}, True, False),
        ({0: Part("data", 0), 2: Part("other", 2)}, False, False),
    ],
    ids=["partitions", "successor", "declared", "other content", "same content", "sites"],
)
def test_examples_were_missed_only_if_unchecked_parts_overlap(parts, is_known, expected):
    coverage = Coverage(dataset="data", is_known=is_known), Coverage(dataset="other", is_known=is_known)
    world, restarted = World(*coverage), World(*coverage)
    world.parts = parts
    overlap = world.train([np.arange(500), np.arange(500, 1000), np.arange(500)])
    assert (overlap.learner_ids, overlap.has_missed_examples) == ((0, 2), expected)
    assert ("the model is incomplete" in overlap.warning()) == expected
    restarted.check.restore(msgspec.json.decode(msgspec.json.encode(world.check.snapshot()), type=TrainedSample))
    assert restarted.check.latest == overlap


@pytest.mark.parametrize("num_passes", [(3, 1), (1.5, 0.5), (1.2, 0.2), (1.2, 0.2, 0.2, 0.2)])
def test_partitions_of_an_endless_stream_do_not_overlap_at_unequal_speeds(num_passes):
    size, num_learners = 5000, len(num_passes)
    world = World()
    world.peers = {who: list(range(who)) for who in range(num_learners)}
    world.train([shard_positions(0, int(size * own), num_learners, who) % size for who, own in enumerate(num_passes)])
    assert (world.stopped, world.warnings) == (set(), [])


@pytest.mark.parametrize(("num_across", "is_overlapping"), [(1200, False), (1201, True)])
def test_overlap_needs_three_times_as_many_repeats_across_learners_as_within(num_across, is_overlapping):
    own = np.arange(2000, 2400)
    assert bool(World().train([np.r_[:num_across, own, own], np.arange(num_across)]).unexplained) == is_overlapping


@pytest.mark.parametrize("seed", range(12))
def test_duplicates_in_the_corpus_raise_no_alarm(seed):
    generator = np.random.default_rng(seed)
    corpus = [np.tile(np.arange(1000), 2), generator.integers(1000, size=2000), generator.zipf(1.2, 2000) % 10**9]
    cuts = np.sort(generator.choice(2000, [1, 2, 4, 9][seed % 4], replace=False))
    world = World()
    assert world.train(np.split(generator.permutation(corpus[seed % 3]), cuts)).repeated > 0.4
    assert not world.warnings


def test_planned_epochs_raise_no_alarm_and_hide_no_overlap():
    healthy, overlapping = World(), World()
    for epoch in range(3):
        assert healthy.train(np.split(np.roll(np.arange(600), 300 * epoch), 2), epoch=epoch).repeated == 0
        assert overlapping.train(planted(2, 300, 0.4), epoch=epoch).unexplained == pytest.approx(0.2)
    assert not healthy.warnings


@pytest.mark.parametrize(
    ("coverage", "is_verified", "is_explained"),
    [
        ({"learner_ids": (0, 1)}, True, True),  # a file and its copy
        ({"learner_ids": (0, 1)}, False, False),  # a dataset that ignores the index
        ({"learner_ids": (0, 1), "is_known": False}, True, False),
        ({"learner_ids": (0,)}, True, False),  # the same data under two fingerprints
        ({"learner_ids": (0, 1), "num_trained": 800, "num_repeated": 200}, False, True),  # after a failure
    ],
)
def test_ledger_explains_only_what_it_knows(coverage, is_verified, is_explained):
    overlap = World(Coverage(dataset="data", **coverage)).train(planted(2, 500, 0.4), is_verified=is_verified)
    assert overlap.repeated == pytest.approx(0.2)
    assert overlap.unexplained == pytest.approx(0 if is_explained else 0.2)


def test_retraining_of_a_learners_own_dataset_hides_no_overlap():
    """Learner 1 has a slow link, so it loses steps and reads a part of its dataset several times."""
    coverage = [
        Coverage(dataset="first", learner_ids=(0,), num_trained=1000),
        Coverage(dataset="second", learner_ids=(1,), num_trained=500, num_repeated=1000),
    ]
    retrained = np.r_[:500, np.tile(np.arange(100), 10)]
    assert World(*coverage).train([np.arange(1000), retrained]).unexplained == pytest.approx(400 / 2500)
    assert World(*coverage).train([np.arange(1000), 1000 + retrained]).unexplained == 0


def test_sample_survives_a_checkpoint():
    before, after = World(), World()
    before.train([np.arange(300)])
    after.check.restore(msgspec.json.decode(msgspec.json.encode(before.check.snapshot()), type=TrainedSample))
    assert after.train([np.arange(0), np.arange(300)]).unexplained == 0.5


def test_bounded_sample_of_an_outage_is_reported_afterwards():
    world = World()
    reporter, world.is_linked = world.reporter(0), False
    for batch in torch.arange(5 * SAMPLE_SIZE).reshape(16, -1, 1):
        reporter.observe({"input_ids": batch})
        reporter.step()
    world.is_linked = True
    reporter.finish()
    (report,) = world.reports
    assert SAMPLE_SIZE / 2 < len(report.digests) < SAMPLE_SIZE


@pytest.mark.parametrize(("digests", "limit"), [((), 0), ((-1,), 8), ((8,), 8)])
def test_invalid_report_is_refused(digests, limit):
    with pytest.raises(MessageError, match="needs digests"):
        World().check.take(0, ms.TrainedExamples(digests=digests, limit=limit))


class TinyForMaskedLM(torch.nn.Module):
    pass


def digests_of(model=None, **inputs):
    digests = ExampleDigests(model or torch.nn.Identity())
    digests.add({name: torch.as_tensor(value) for name, value in inputs.items()}, epoch=0)
    return digests.take(wait=True)


def test_digest_does_not_depend_on_padding_packing_or_masking():
    expected = digests_of(input_ids=[[5, 6, 7]]) + digests_of(input_ids=[[8, 9]])
    assert len(set(expected)) == 2
    assert digests_of(input_ids=[[5, 6, 7, 0], [0, 0, 8, 9]], attention_mask=[[1, 1, 1, 0], [0, 0, 1, 1]]) == expected
    assert digests_of(input_ids=[[5, 6, 7, 8, 9, 0, 0]], position_ids=[[0, 1, 2, 0, 1, 0, 0]]) == expected
    assert digests_of(TinyForMaskedLM(), input_ids=[[5, 1, 7]], labels=[[-100, 6, -100]]) == expected[:1]


def test_images_are_told_apart():
    images = torch.rand(3, 3, 32, 32, generator=torch.Generator().manual_seed(0)).bfloat16()
    assert len(set(digests_of(pixel_values=images))) == 3
    assert digests_of(pixel_values=images.flip(0)) == digests_of(pixel_values=images)[::-1]


def test_second_forward_pass_and_reuse_of_the_tensor_do_not_count():
    digests, tokens = ExampleDigests(torch.nn.Identity()), torch.tensor([[1, 2]], dtype=torch.int32)
    for _ in range(2):
        digests.add({"input_ids": tokens}, epoch=0)
    tokens.zero_()
    assert digests.take(wait=True) == digests_of(input_ids=[[1, 2]])
