"""End-to-end tests for runs in which some or all learners use the direct transport instead of RPC."""

import sys

import pytest
from launches import TRAIN
from safetensors.torch import load_file
from support.children import Process, wait_until

pytestmark = [pytest.mark.distributed, pytest.mark.long]

WORDS = ["--steps", 60]
# `import torch` runs this plugin in every new process.
REMOVE_RPC = """
import sys, types

def remove():
    import torch.distributed
    prefixes = ("torch.distributed.rpc", "torch._C._distributed_rpc")
    for name in [name for name in sys.modules if name.startswith(prefixes)]:
        sys.modules[name] = None
    stub = sys.modules["torch.distributed.rpc"] = torch.distributed.rpc = types.ModuleType("torch.distributed.rpc")
    stub.is_available = lambda: False
"""


def train_through_a_kill(launch, tmp_path, *words, options=(), **settings):
    """Train two learners, killing learner 1 midway. Return the run and whether each learner used RPC."""
    gates = [tmp_path / f"gate-{learner_id}-30" for learner_id in (0, 1)]
    for gate in gates:
        gate.touch()
    run = launch(*WORDS, *words, options=("--restart", *options), **settings)
    run.until_training(num_merges=0)
    helpers = [{child.name() for child in run.trainer(learner_id).children(recursive=True)} for learner_id in (0, 1)]
    run.trainer(1).kill()
    wait_until(lambda: len({*run.joins(1)}) == 2, "the restart")
    for gate in gates:
        gate.unlink()
    assert run.wait() == 0, run.text()
    return run, ["hfd-courier" in names for names in helpers]


@pytest.fixture
def without_rpc(tmp_path):
    """A folder for ``PYTHONPATH`` that removes RPC from torch in new interpreters."""
    site = tmp_path / "site"
    (info := site / "without_rpc-0.dist-info").mkdir(parents=True)
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: without_rpc\nVersion: 0\n")
    (info / "entry_points.txt").write_text("[torch.backends]\nwithout_rpc = without_rpc:remove\n")
    (site / "without_rpc.py").write_text(REMOVE_RPC)
    return str(site)


def test_run_without_rpc_uses_the_direct_transport(launch, without_rpc):
    run = launch("--steps", 12, options=("--num-learners", 1), forks=False, PYTHONPATH=without_rpc)
    assert run.wait() == 0, run.text()
    assert_fell_back_and_saved(run)


@pytest.mark.extended
def test_run_without_rpc_survives_a_killed_learner(launch, tmp_path, without_rpc):
    run, uses_rpc = train_through_a_kill(launch, tmp_path, forks=False, PYTHONPATH=without_rpc)
    assert uses_rpc == [False, False]
    assert_fell_back_and_saved(run)


def assert_fell_back_and_saved(run):
    for name in ("syncer.log", "learner-0.log"):
        assert (run.directory.logs / name).read_text().count("Using the direct transport: torch") == 1
    assert (run.directory.model / "model.safetensors").exists()


def test_sharded_run_with_mixed_transports_replays_exactly(launch, tmp_path):
    _, uses_rpc = train_through_a_kill(launch, tmp_path, "--mixed", options=("--syncer-shards", 2))
    assert uses_rpc == [True, False]

    (again := tmp_path / "again").mkdir()
    command = [sys.executable, "-m", "hf_diloco.cli.main", "replay", tmp_path / "run", "--transport", "direct"]
    command += ["--run-dir", "run", "--", TRAIN, *WORDS]
    process = Process(command, again / "output.txt", directory=again, forks=True)
    assert process.wait() == 0, process.tail()
    expected, found = (load_file(path / "run" / "model" / "model.safetensors") for path in (tmp_path, again))
    assert expected.keys() == found.keys()
    assert all(expected[name].equal(found[name]) for name in expected)
