"""Tests of the Ray backend that are too slow for CI. Run them with `make test-extra SUITE=ray`."""

import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from test_ray import TRAIN

from hf_diloco.storage.tape import read_tape

pytestmark = [pytest.mark.distributed, pytest.mark.long, pytest.mark.alone]

DOWNLOAD = """
import sys, transformers
for kind in (transformers.AutoModel, transformers.AutoTokenizer):
    kind.from_pretrained("sentence-transformers/all-MiniLM-L6-v2").save_pretrained(sys.argv[1])
"""


def test_fine_tuning_survives_node_replacement(cluster, tmp_path, hub_environment):
    model, pause = tmp_path / "model", tmp_path / "pause"
    subprocess.run([sys.executable, "-c", DOWNLOAD, model], env=os.environ | hub_environment, check=True)
    pause.touch()
    *_, doomed = [cluster.add_node() for _ in range(3)]
    shutil.copy(Path(__file__).with_name("ray_finetune.py"), cluster.project / "train.py")
    cluster.launch("--num-learners", 3, "--num-fragments", 4, "--sync-every", 8, "train.py", model, pause)
    cluster.until(lambda: sum(row.tokens_merged > 0 for row in cluster.learners()) == 3, "merges", 600)
    doomed.kill()
    added = cluster.add_node()

    def replacement():
        return [row for row in cluster.learners() if added.disk.name in row.host and row.state != "joining"]

    cluster.until(replacement, "a learner on the new node")
    merged_before = replacement()[0].tokens_merged
    pause.unlink()
    assert cluster.wait() == 0
    cluster.assert_nothing_left()
    assert replacement()[0].tokens_merged > merged_before
    import transformers

    saved, exported = (
        load_file(path / "model.safetensors") for path in (cluster.project / "out", cluster.directory.model)
    )
    torch.testing.assert_close(saved, exported, rtol=0, atol=0)
    classify = transformers.pipeline("text-classification", str(cluster.project / "out"), device="cpu")
    predictions = classify(["the concert was terrible", "the concert was wonderful"])
    print(predictions)
    assert [(one["label"], one["score"] > 0.6) for one in predictions] == [("LABEL_0", True), ("LABEL_1", True)]


def test_multi_node_learner_waits_for_all_nodes(cluster):
    cluster.add_node()
    shutil.copy(TRAIN, cluster.project / "train.py")
    config = "compute_environment: LOCAL_MACHINE\ndistributed_type: MULTI_CPU\nnum_processes: 2\n"
    (cluster.project / "two.yaml").write_text(config)
    command = ["--num-learners", 1, "--nodes-per-learner", 2, "--accelerate-config", "two.yaml", "train.py", 8]
    cluster.launch(*command)
    assert cluster.wait() == 2
    assert "needs 2 x (0 GPU, 1 CPU), but the Ray cluster's nodes are 1 x (0 GPU, 1 CPU)" in cluster.output
    assert not (cluster.project / "run").exists()
    cluster.launch("--wait-for-resources", *command)
    cluster.until(lambda: "room for 0 of 1" in cluster.output, "the request")
    cluster.add_node()
    assert cluster.wait() == 0
    cluster.assert_nothing_left()
    assert (cluster.directory.logs / "learner-0.log").read_text().count("world size 2") == 2


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_learners_get_distinct_gpus_and_exit_with_the_driver(cluster, number):
    """Start three learners on a node with two logical Ray GPUs, so that the third learner cannot be scheduled."""
    head = cluster.add_node(num_cpus=3, num_gpus=2)
    (cluster.project / "idle.py").write_text("import time; time.sleep(1000)")
    cluster.launch("--num-learners", 3, "--gpus-per-learner", 1, "--env", "NOTE=a b", "--no-attach", "-m", "idle")
    cluster.until(lambda: cluster.output.count("is running on") == 2, "two learners")
    environments = [process.environ() for process in head.processes("processes.guard 120")]
    assert {(one["CUDA_VISIBLE_DEVICES"], one["NOTE"]) for one in environments} == {("0", "a b"), ("1", "a b")}
    cluster.signal(number)
    assert cluster.wait() == (1 if number == signal.SIGTERM else -number)
    cluster.assert_nothing_left()


def test_shard_with_shared_storage_survives_node_failure(cluster):
    head, doomed = cluster.add_node(), cluster.add_node(num_cpus=0)
    shutil.copy(TRAIN, cluster.project / "train.py")
    shared = cluster.project / "run"  # the head's disk, by a path that all nodes have
    (cluster.project / ".rayignore").write_text("run\n")
    cluster.launch("--run-dir", shared, "--num-learners", 1, "--syncer-shards", 2, "--num-fragments", 4, "train.py", 60)
    cluster.merges_on(head)
    doomed.kill()
    assert cluster.wait() == 0
    cluster.assert_nothing_left()
    assert re.findall(r"Syncer shard 1 is running on (.*)\.", cluster.output) == [doomed.address, head.address]


def test_shard_is_placed_on_another_node_and_restarted_there(cluster):
    head, other = cluster.add_node(), cluster.add_node(num_cpus=0)
    shutil.copy(TRAIN, cluster.project / "train.py")
    cluster.launch("--num-learners", 1, "--syncer-shards", 2, "--num-fragments", 4, "train.py", 100_000)
    cluster.merges_on(head)
    (guard,) = other.processes("processes.guard")
    guard.children()[0].kill()
    placed = f"Syncer shard 1 is running on {other.address}."
    cluster.until(lambda: cluster.output.count(placed) == 2, "the restart")

    def merges_of_shard():
        return sum(
            event["fragment_index"] % 2 for event in read_tape(cluster.directory.tape) if event["kind"] == "round"
        )

    before = merges_of_shard()
    cluster.until(lambda: merges_of_shard() > before, "a merge on the restarted shard")
    cluster.signal(signal.SIGINT)
    assert cluster.wait() == 1
    cluster.assert_nothing_left()
    assert (cluster.directory.model / "model.safetensors").exists()
