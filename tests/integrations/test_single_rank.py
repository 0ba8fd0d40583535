"""Tests that a learner with one process gets the variables of torchrun, but only if its script needs them."""

import sys

import pytest
from support.children import Process

from hf_diloco.processes.target import RUNNER

pytestmark = pytest.mark.distributed

REPORT = "\nimport os\nprint('local rank:', os.environ.get('LOCAL_RANK'))"
GROUP = "import os, torch\ntorch.distributed.init_process_group('gloo'{})\ntorch.distributed.all_reduce(torch.ones(1))"


def run(script, directory):
    (directory / "train.py").write_text(script + REPORT)
    environment = {"HF_DILOCO_TRANSPORT": "direct", "GLOO_SOCKET_IFNAME": "lo"}
    process = Process([sys.executable, "-m", RUNNER, "train.py"], directory / "log", environment, directory=directory)
    return process.wait(), process.tail()


@pytest.mark.parametrize(
    ("script", "local_rank"),
    [
        (GROUP.format(""), "0"),
        (GROUP.format(", rank=0, world_size=1"), "0"),
        (
            "import os\nos.environ.update(MASTER_ADDR='127.0.0.1', MASTER_PORT='0')\n"
            + GROUP.format(", rank=0, world_size=1"),
            None,
        ),
        ("import os\nassert os.environ['WORLD_SIZE'] == '1'", "0"),
        ("from accelerate import PartialState\nassert PartialState(cpu=True).distributed_type == 'NO'", None),
    ],
    ids=["group", "group with a size", "own group", "variable", "accelerate"],
)
def test_variables_are_set_only_on_demand(script, local_rank, tmp_path):
    code, log = run(script, tmp_path)
    assert code == 0, log
    assert f"local rank: {local_rank}" in log


def test_script_that_misses_another_key_is_started_again_only_once(tmp_path):
    code, log = run("print('started', flush=True)\n{}['RANK']", tmp_path)
    assert (code, log.count("started\n"), "KeyError: 'RANK'" in log) == (1, 2, True)


@pytest.mark.long
def test_deepspeed_needs_no_mpi(tmp_path):
    script = """
import deepspeed
from support import deepspeed_ops

deepspeed_ops.skip_build()
deepspeed.init_distributed("gloo")
"""
    code, log = run(script, tmp_path)
    assert code == 0, log
    assert "local rank: 0" in log
