"""Tests for the Ray backend. `make test-extra SUITE=ray` also runs the longer tests in ray_scenarios.py."""

import signal
from pathlib import Path
from unittest.mock import Mock

import pytest

from hf_diloco import RayBackend, Run
from hf_diloco.errors import ConfigError
from hf_diloco.launcher.ray.outputs import Workspace
from hf_diloco.launcher.ray.resources import count_fitting, learner_specs, require_feasible

TRAIN = Path(__file__).parents[1] / "cli" / "unedited.py"
NODES = [{"CPU": 4}, *[{"CPU": 64, "GPU": 8}] * 3]


def specs(nodes_per_learner=1, **arguments):
    plan = Run(TRAIN, num_learners=8, **arguments)._plan
    return learner_specs(plan, RayBackend(nodes_per_learner=nodes_per_learner), has_gpus=True)


@pytest.mark.fast
@pytest.mark.parametrize(
    ("arguments", "bundle", "num_fitting"),
    [
        ({}, {"CPU": 1, "GPU": 1}, 8),
        ({"gpus_per_learner": 0, "nproc_per_learner": 32}, {"CPU": 32}, 6),
        ({"gpus_per_learner": 5}, {"CPU": 5, "GPU": 5}, 3),
        ({"gpus_per_learner": 16, "nodes_per_learner": 2}, {"CPU": 8, "GPU": 8}, 1),
    ],
)
def test_resource_bundles_and_capacity_are_computed(arguments, bundle, num_fitting):
    assert specs(**arguments)[0].bundle == bundle
    assert count_fitting(specs(**arguments), NODES) == num_fitting


@pytest.mark.fast
def test_other_jobs_reduce_available_capacity():
    assert count_fitting(specs(gpus_per_learner=8), NODES, {"CPU": 100, "GPU": 9}) == 1


@pytest.mark.fast
def test_impossible_resource_requests_are_rejected():
    with pytest.raises(ConfigError, match=r"needs 1 x \(16 GPU, 16 CPU\).* 3 x \(8 GPU, 64 CPU\)"):
        require_feasible(specs(gpus_per_learner=16), NODES)
    with pytest.raises(ConfigError, match="8 processes cannot be divided evenly among 3 nodes"):
        specs(3, gpus_per_learner=8)


@pytest.mark.long
@pytest.mark.parametrize("is_cancelled", [False, True])
def test_failed_copy_is_a_failure_unless_the_user_has_skipped_it(tmp_path, monkeypatch, is_cancelled):
    from hf_diloco.launcher.ray.collector import Collector  # needs Ray

    monkeypatch.setattr("ray.nodes", lambda: [{"Alive": True, "NodeID": "a"}])
    monkeypatch.setattr(Collector, "_submit", Mock(side_effect=OSError("the disk has failed")))
    collector = Collector(tmp_path / "run", Mock(), lambda: is_cancelled)
    collector.collect([Workspace("a", "a", tmp_path / "node", started_ns=0)], tmp_path)
    assert collector.has_failed != is_cancelled


@pytest.mark.distributed
@pytest.mark.long
@pytest.mark.alone
def test_run_survives_node_replacement_and_stops_on_ctrl_c(cluster):
    head, doomed = cluster.add_node(), cluster.add_node()
    note = "import pathlib, socket; pathlib.Path(socket.gethostname()).write_text('from a learner')\n"
    (cluster.project / "train.py").write_text(note + TRAIN.read_text())
    cluster.launch("--num-learners", 2, "--num-fragments", 4, "train.py", 100_000)
    cluster.merges_on(head, doomed)
    doomed.kill()
    added = cluster.add_node()
    cluster.merges_on(head, added)
    assert added.processes("train.py")
    cluster.signal(signal.SIGINT)
    assert cluster.wait() == 1
    cluster.assert_nothing_left()
    assert "failed (its node or actor was lost)" in cluster.output
    assert "attached DiLoCoCallback" in cluster.output
    assert all(f"Learner {number} exited (exit code 0)." in cluster.output for number in (0, 1))
    assert (cluster.directory.model / "model.safetensors").exists()
    assert (cluster.project / added.disk.name).read_text() == "from a learner"
    assert not (cluster.directory.path / "replaced").exists(), "uploaded files are not copied back"
    (uploaded,) = added.disk.glob("ray/session_2*/runtime_resources/working_dir_files/*/train.py")
    assert not (uploaded.parent / "run").exists(), "the run directory holds the auth token"
