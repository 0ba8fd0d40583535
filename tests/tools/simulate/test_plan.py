"""Tests that compare the estimates of `hf-diloco plan` with the protocol, a real syncer and the paper."""

from dataclasses import replace

import pytest
import torch

from hf_diloco import SyncerConfig
from hf_diloco.protocol.learner.copy_budget import CopyBudget
from hf_diloco.protocol.messages import Version
from hf_diloco.storage.checkpoint import save_checkpoint
from hf_diloco.storage.global_model.state import GlobalState
from hf_diloco.tools.simulate.cluster import ELASTIC
from hf_diloco.tools.simulate.merge_cost import SyncerCpu
from hf_diloco.tools.simulate.plan import Machines, Needs, Site, goodput, recommended
from hf_diloco.tools.simulate.taped_run import TokenCounter
from hf_diloco.tools.simulate.virtual_network import Speed
from hf_diloco.tools.simulate.virtual_run import VirtualRun

pytestmark = pytest.mark.fast

SHAPES = {"embedding": (1000, 64), "layer": (300, 300), "bias": (300,)}


@pytest.mark.parametrize("num_learners", [1, 4])
@pytest.mark.parametrize("on_arrival", ["carry", "overwrite"])
@pytest.mark.parametrize("wire_format", ["fp32", "bf16", "int4"])
def test_memory_and_disk_estimates_match_real_syncer(tmp_path, num_learners, on_arrival, wire_format):
    config = SyncerConfig(num_fragments=5, on_arrival=on_arrival, wire_format=wire_format)
    needs = Needs(SHAPES, config, num_learners)
    state = GlobalState(needs.layout, config)
    for fragment in needs.layout.fragments:
        updates = dict.fromkeys(range(num_learners), "a")
        state.merge(fragment.index, torch.ones(fragment.num_parameters), Version(1, 1), updates)
    held = [tensor for index in range(5) for tensor in state.live_tensors(index).values()]
    held += [previous for previous in state._previous if previous is not None]
    # Without a journal to read it from, the state also keeps the last difference of each fragment.
    held += [differences.newest() for differences in state.differences]
    assert needs.state + needs.merges == pytest.approx(sum(tensor.nbytes for tensor in held), rel=0.01)
    groups = ((f"fragment-{index}", state.save_fragment(index).tensors) for index in range(5))
    files = save_checkpoint(tmp_path, 1, groups, {}, {}).iterdir()
    assert needs.checkpoint == pytest.approx(sum(path.stat().st_size for path in files if path.is_file()), rel=0.01)


@pytest.mark.parametrize(
    ("num_steps", "settings"),
    [
        (60, {}),
        (500, {"num_fragments": 3}),
        (60, {"sync_every": 24, "num_fragments": 4}),
        (10, {"sync_every": 100}),
        (300, {"preset": "low-bandwidth"}),
    ],
)
def test_number_of_merges_matches_the_protocol(num_steps, settings):
    config = SyncerConfig(total_steps=num_steps, expected_learners=2, **settings)
    models = [TokenCounter(config.num_fragments) for _ in range(2)]
    run = VirtualRun(config, models, [Speed(step_seconds=1.0)] * 2)
    run.run()
    site = Site(num_learners=2, step_seconds=1, learner_mbit=1000, syncer_mbit=1000)
    estimate = Needs(models[0].shapes, config, 2).num_merges(site, num_steps)
    assert estimate == pytest.approx(run.participants.total(), rel=0.1)


def test_coordinator_disk_estimate_includes_complete_checkpoints():
    config = SyncerConfig(syncer_shards=4, keep_checkpoints=2, wire_format="int4", sync_every=30_000)  # small journals
    needs = Needs({"all": (10**9,)}, config, 2)
    own = 3e9
    final = 8e9
    complete = 12e9
    export = 4e9
    initial = 1e9
    assert needs.shard_disk(1) == pytest.approx(initial + 5 * own, rel=0.02)
    assert needs.disk(1, finishes=True) == pytest.approx(initial + 3 * own + final + export, rel=0.02)
    assert needs.disk(1) == pytest.approx(initial + 4 * own + 2 * complete + export, rel=0.02)


@pytest.mark.parametrize(
    ("size", "num_learners", "settings", "download_format"),
    [
        (50_000_000 - 1, 2, {}, "bf16"),
        (50_000_000, 2, {}, "int4"),
        (50_000_000, 2, {"wire_format": "bf16"}, "bf16"),
        (50_000_000, 1, {}, "bf16"),
    ],
)
def test_large_model_is_downloaded_in_int4(size, num_learners, settings, download_format):
    needs = Needs({"all": (size,)}, SyncerConfig(**settings), num_learners)
    assert (needs.upload_format, needs.links.download_format) == (download_format, download_format)


@pytest.mark.parametrize(
    ("settings", "step_seconds", "checkpoint_seconds"),
    [({}, 1, 1117), ({}, 60, 1800), ({"eval_every": 100}, 1, 100), ({"mirror": "copy"}, 60, 600)],
)
def test_write_rate_counts_every_kind_of_checkpoint(settings, step_seconds, checkpoint_seconds):
    rates = Needs({"all": (10**9,)}, SyncerConfig(**settings), 2).disk_bytes_per_second(step_seconds)
    assert rates == pytest.approx((0.516e9 / 24 / step_seconds, 12e9 / checkpoint_seconds), rel=0.01)


def test_stopped_run_needs_extra_disk_space():
    config = SyncerConfig(syncer_shards=2, keep_checkpoints=1, wire_format="fp32", checkpoint_every_seconds=12)
    needs = Needs({"all": (24 * 10**6,)}, config, 2)
    checkpoint = 144e6
    journal = 24e6
    last_merges = 48e6
    assert needs.shard_disk(1, finishes=True) == pytest.approx(4 * checkpoint + journal)
    assert needs.shard_disk(1) == pytest.approx(4 * checkpoint + journal + last_merges)


def test_paused_learner_needs_extra_memory_only_with_small_fragments():
    config = SyncerConfig(sync_every=24, num_fragments=24)
    small, large = (Needs({"all": (size,)}, config, 2) for size in (24 * 10**6, 10**9))
    fragment, payload = 4e6, 2e6  # 24 instead of 2 fragments arrive, and 24 instead of 4 updates await their merge
    assert small.paused_learner_memory - small.learner_memory == pytest.approx(22 * 2 * fragment + 20 * payload)
    assert large.paused_learner_memory == large.learner_memory


def test_early_merges_increase_journal_size_estimate():
    needs = Needs({"all": (10**7,)}, SyncerConfig(keep_checkpoints=1, checkpoint_every_seconds=24), 2)
    early = needs.early_merges(Site(num_learners=2, step_seconds=1, learner_mbit=1000, syncer_mbit=1000))
    assert needs.shard_disk(1, early) - needs.shard_disk(1) == pytest.approx(8e7 - 2e7)


def test_early_merges_follow_the_copies_of_an_accelerator():
    site = Site(num_learners=2, step_seconds=1, learner_mbit=1e6, syncer_mbit=1e6, has_accelerators=True)
    on_cpus, needs = (Needs({"all": (10**9,)}, SyncerConfig(), 2, site=one) for one in (None, site))
    budget = CopyBudget(10**9, num_fragments=24, sync_every=24)
    assert max(needs.early_merges(site)) == pytest.approx(budget.copies_per_step(1))
    assert needs.learner_memory > on_cpus.learner_memory


def test_early_merges_respect_bandwidth_limit():
    needs = Needs({"all": (10**7,)}, SyncerConfig(), 2)
    site = Site(num_learners=2, step_seconds=1, learner_mbit=16, syncer_mbit=1000)
    assert needs.traffic(max(needs.early_merges(site))) == pytest.approx(0.9 * 2e6)  # the rest is headers


@pytest.mark.parametrize("memory_bytes", [32e9, 256e9])
def test_recommends_fewest_shards_that_fit_in_memory(memory_bytes):
    shapes = {"all": (70 * 10**9,)}
    site = Site(num_learners=2, step_seconds=1, learner_mbit=1e9, syncer_mbit=1e9, syncer_memory_bytes=memory_bytes)
    config = recommended(shapes, {}, site)
    fewer = replace(config, syncer_shards=config.syncer_shards - 1)
    assert 12 * 70e9 / config.syncer_shards < Needs(shapes, config, 2).memory <= memory_bytes
    assert Needs(shapes, fewer, 2).memory > memory_bytes


def test_shards_reduce_bandwidth_per_syncer_host():
    shapes = {"all": (7 * 10**9,)}
    site = Site(num_learners=8, step_seconds=2, learner_mbit=1000, syncer_mbit=1000)
    sharded, single = recommended(shapes, {}, site), recommended(shapes, {"syncer_shards": 1}, site)
    assert (sharded.syncer_shards, Needs(shapes, sharded, 8, site=site).sync_every) == (8, 24)
    assert (single.syncer_shards, Needs(shapes, single, 8, site=site).sync_every) == (1, 78)


def test_recommendation_respects_cpu_limit():
    shapes = {"all": (10**9,)}
    site = Site(num_learners=8, step_seconds=0.5, learner_mbit=1e6, syncer_mbit=1e6)
    many, few = (replace(site, syncer_cpu=SyncerCpu(num_cores)) for num_cores in (32, 1))
    assert recommended(shapes, {}, many) == recommended(shapes, {}, site)
    sharded = recommended(shapes, {}, few)
    assert (Needs(shapes, sharded, 8).upload_format, sharded.sync_every) == ("int4", 24)
    fewer = replace(sharded, syncer_shards=sharded.syncer_shards - 1)
    assert Needs(shapes, sharded, 8).cpu_load(few) <= 0.75 < Needs(shapes, fewer, 8).cpu_load(few)
    single = recommended(shapes, {"syncer_shards": 1}, few)
    assert single.sync_every > 24
    assert Needs(shapes, single, 8).cpu_load(few) == pytest.approx(0.74, abs=0.01)


def test_shards_do_not_divide_the_protocol_time():
    shapes = {f"layer{index}": (10**4,) for index in range(24)}
    site = Site(num_learners=64, step_seconds=0.05, learner_mbit=1e6, syncer_mbit=1e6, syncer_cpu=SyncerCpu(8))
    assert Needs(shapes, SyncerConfig(syncer_shards=8), 64).max_merges_per_second(site) < 1 / (64 * 1.5e-3)
    config = recommended(shapes, {}, site)
    assert config.syncer_shards == 1
    assert Needs(shapes, config, 64).cpu_load(site) <= 0.75


def test_early_merges_respect_cpu_limit():
    needs = Needs({"all": (10**9,)}, SyncerConfig(), 8)
    site = Site(num_learners=8, step_seconds=1, learner_mbit=1e6, syncer_mbit=1e6, syncer_cpu=SyncerCpu(1))
    assert max(needs.early_merges(site)) == pytest.approx(1 / needs.cpu_seconds(SyncerCpu(1)).syncer)


# Millions of chips, and the goodput of one learner of 1,024-chip slices: table 1 of arXiv 2604.21428.
@pytest.mark.parametrize(("chips", "published"), [(0.15, 0.88), (0.3, 0.80), (0.6, 0.69), (1.2, 0.58), (2.4, 0.40)])
def test_elastic_data_parallel_goodput_matches_the_paper(chips, published):
    slices, year = round(chips * 1e6 / 1024), 365 * 86400
    machines = Machines(up_seconds=year / 1024, away_seconds=600)
    site = Site(num_learners=slices, step_seconds=1, learner_mbit=1e9, syncer_mbit=1e9, machines=machines)
    there = machines.up_seconds / (machines.up_seconds + machines.away_seconds)  # the paper counts them while away
    needs = Needs({"all": (1000,)}, SyncerConfig(), num_learners=2)
    assert there * goodput(needs, site, ELASTIC) == pytest.approx(published, abs=0.05)


def test_slow_links_need_no_settings():
    shapes, sizes = {"all": (7 * 10**9,)}, []
    for mbit in (20_000, 5000, 2000, 100):
        site = Site(num_learners=2, step_seconds=1, learner_mbit=mbit, syncer_mbit=2 * mbit)
        config = recommended(shapes, {}, site)
        needs = Needs(shapes, config, 2, site=site)
        assert needs.chosen_settings == {}
        assert needs.network_load(site) <= 0.9
        sizes.append((needs.upload_format, needs.sync_every))
    assert sizes == [("int4", 24), ("int4", 24), ("int4", 24), ("int2", 195)]
    given = {"wire_format": "fp32", "sync_every": 10}
    assert vars(recommended(shapes, given, site)).items() >= given.items()
