"""Tests that compare the cluster simulation with analytical results."""

import math

import pytest

from hf_diloco import SyncerConfig
from hf_diloco.errors import ConfigError
from hf_diloco.tools.simulate.cluster import DATA_PARALLEL, DECOUPLED, ELASTIC, METHODS, STREAMING, SYNCHRONOUS, Cluster
from hf_diloco.tools.simulate.cluster_run import ClusterRun, measure

pytestmark = pytest.mark.fast

CALM = {"chip_hours_between_failures": math.inf}
STORMY = {"num_chips": 4096, "chips_per_slice": 64, "chip_hours_between_failures": 1000, "elastic": True}


@pytest.mark.parametrize("method", METHODS)
def test_identical_learners_without_failures_have_full_goodput(method):
    result = measure(Cluster(**CALM), method, days=1)
    assert result["goodput_percent"] == pytest.approx(100)
    assert result["uptime_percent"] == pytest.approx(100)
    assert result["slice_steps_per_second"] == pytest.approx(2048)


@pytest.mark.parametrize(
    ("method", "goodput"),
    [(DECOUPLED, 100), (DATA_PARALLEL, 75), (STREAMING, 75), (SYNCHRONOUS, 75)],
)
def test_synchronous_methods_wait_for_slowest_learner(method, goodput):
    cluster = Cluster(num_learners=4, step_seconds=(1, 2), **CALM)
    assert measure(cluster, method, days=1)["goodput_percent"] == pytest.approx(goodput, abs=0.1)


@pytest.mark.parametrize(("method", "goodput"), [(DECOUPLED, 100), (DATA_PARALLEL, 87.5)])
def test_slowdown_affects_only_synchronous_methods(method, goodput):
    """Each of two learners runs at half speed half of the time, which makes a synchronous peer wait."""
    slow = {"hours_between_slowdowns": 0.1, "slowdown": 2, "slowdown_seconds": 360}
    result = measure(Cluster(num_learners=2, **slow, **CALM), method, days=10)
    assert result["goodput_percent"] == pytest.approx(goodput, abs=1)


def test_restart_time_reduces_goodput():
    """The expected goodput assumes that failures take effect at the end of a step and never occur during a restart."""
    cluster = Cluster(
        num_chips=8, num_learners=1, chip_hours_between_failures=8, step_seconds=(10,), restart_seconds=600
    )
    run = ClusterRun(cluster, DATA_PARALLEL)
    run.run(until=3600 * 24 * 400)
    standing = (1 - math.exp(-10 / 3600)) * 600
    assert run.goodput == pytest.approx(10 / (10 + standing), abs=0.005)
    assert run.uptime == pytest.approx(run.goodput)


def test_decoupled_method_has_best_goodput_under_failures():
    goodputs = {method: measure(Cluster(**STORMY), method, days=3)["goodput_percent"] for method in METHODS}
    assert min(goodputs, key=goodputs.get) == DATA_PARALLEL
    assert max(goodputs.values()) == goodputs[DECOUPLED] > max(goodputs[ELASTIC], goodputs[STREAMING]) + 5


def test_same_seed_gives_the_same_failures():
    first, second, other = (measure(Cluster(**STORMY), DECOUPLED, days=0.2, seed=seed) for seed in (1, 1, 2))
    assert first == second != other


def test_simulation_cost_scales_with_failures():
    def events(**cluster):
        run, count = ClusterRun(Cluster(**{**STORMY, **cluster}), DECOUPLED), 0
        original = run._advance

        def counting(at):
            nonlocal count
            count += 1
            original(at)

        run._advance = counting
        run.run(until=86400)
        return count / run.num_failures

    assert events() == pytest.approx(events(step_seconds=(0.01,)), rel=0.1)
    assert events(num_chips=40960) < 7


def test_temporary_learners_add_throughput_while_available():
    cluster = Cluster(num_learners=4, num_chips=32, num_scavenged_learners=2, scavenged_hours=6, grow_seconds=0, **CALM)
    result = measure(cluster, ELASTIC, days=4)
    assert result["slice_steps_per_second"] == pytest.approx(4 + 2 * 6 / 24, rel=0.001)


def test_low_bandwidth_slows_only_synchronous_methods():
    cluster = Cluster(num_sites=2, num_parameters=5e9, line_gbits=1, **CALM)
    config = SyncerConfig(sync_every=100, num_fragments=10, overlap_steps=1)
    goodputs = {method: measure(cluster, method, config, days=0.1)["goodput_percent"] for method in METHODS}
    assert goodputs[DECOUPLED] == pytest.approx(100)
    assert goodputs[STREAMING] == pytest.approx(
        100 / (1 + 0.8 - 0.1), rel=0.01
    )  # 80 Gbit in 100 steps, 10 of them hide it
    assert goodputs[SYNCHRONOUS] == pytest.approx(100 / (1 + 0.8), rel=0.01)
    assert goodputs[DATA_PARALLEL] < 2


@pytest.mark.parametrize(
    ("wrong", "said"),
    [
        ({"num_chips": 64, "num_learners": 9}, "are 8 slices, and each learner needs one"),
        ({"num_chips": 0}, "at least 1"),
        ({"step_seconds": (1.0, 0.0)}, "at least 1e-9"),
        ({"step_seconds": (1.0, 2.0), "num_learners": 1}, "at most 1, one for each learner"),
        ({"away_seconds": math.nan}, "above 0"),
    ],
)
def test_invalid_clusters_are_rejected(wrong, said):
    with pytest.raises(ConfigError, match=said):
        Cluster(**wrong)
