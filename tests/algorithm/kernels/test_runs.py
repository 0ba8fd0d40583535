"""Tests for using the compiled kernels in complete runs and in child processes."""

import copy
import subprocess
import sys
import threading

import pytest
import torch
from support.children import DEADLINE_SECONDS, wait_until
from tools.simulate import test_replay
from whole.in_process_world import RestartWorld, make_model, parameters, train

from hf_diloco.errors import DiLoCoError
from hf_diloco.launcher.commands import clean_environment
from hf_diloco.storage.tape import read_tape


@pytest.mark.fast
def test_replay_handles_switch_to_fused_kernels(tmp_path, monkeypatch):
    """Start without the kernels, as earlier releases did, then resume with the kernels and replay the run."""
    monkeypatch.setenv("HF_DILOCO_KERNELS", "never")
    world = RestartWorld(tmp_path, expected_learners=2, num_fragments=2, sync_every=4, wire_format="int2")
    model = make_model(width=100)
    enough = threading.Event()
    monkeypatch.setattr(test_replay, "STEPS", 100_000)

    def count_merges(incarnation):
        return sum(line["version"][0] == incarnation and len(line["participants"]) == 2 for line in world.tape("round"))

    for learner_id in range(2):
        world.start(
            train, world, learner_id, steps=100_000, model=copy.deepcopy(model), until=enough, pace_seconds=0.02
        )
    wait_until(lambda: count_merges(1) >= 3, "merges of the first syncer")
    world.kill_syncer()
    monkeypatch.setenv("HF_DILOCO_KERNELS", "always")
    world.restart_syncer()
    wait_until(lambda: count_merges(2) >= 3, "merges of the second syncer")
    enough.set()
    world.join()
    tape = read_tape(world.directory.tape)
    merges = [line for line in tape if line["kind"] == "round"]
    assert {(line["version"][0], line["arithmetic"]) for line in merges} == {(1, "tensor"), (2, "fused-1")}
    for line in merges:
        if line["arithmetic"] == "tensor":
            del line["arithmetic"]
    for mode in ("always", "never"):
        monkeypatch.setenv("HF_DILOCO_KERNELS", mode)
        replayed, threads = test_replay.replay(tape, model)
        assert torch.equal(parameters(threads.models[0]), parameters(world.models[0]))
        assert replayed.state.arithmetic.name == "fused-1"

    merges[0]["arithmetic"] = "fused-99"
    with pytest.raises(DiLoCoError, match="unknown arithmetic"):
        test_replay.replay(tape, model)


@pytest.mark.fast
def test_launched_processes_inherit_the_kernel_settings(monkeypatch):
    names = {"HF_DILOCO_KERNELS", "HF_DILOCO_SYNCER_THREADS", "HF_DILOCO_LEARNER_THREADS"}
    for name in (*names, "HF_DILOCO_LEARNER_ID"):
        monkeypatch.setenv(name, "1")
    assert {name for name in clean_environment() if name.startswith("HF_DILOCO_")} == names


LIFECYCLE = """
import atexit, os, sys, threading, numpy, torch
from hf_diloco.algorithm import kernels
from hf_diloco.learner import exchange

def encode(size):
    ones = torch.from_numpy(numpy.ones(size, "float32"))
    data = kernels.arithmetic_for("learner", size).encode_difference(ones, ones, "int4")
    print(not data.numpy().any(), "llvmlite" in sys.modules, threading.active_count(), flush=True)

encode(1000)
encode(3 << 20)
if os.fork() == 0:
    encode(3 << 20)
    os._exit(0)
os.wait()
atexit.register(encode, 3 << 20)
"""


@pytest.mark.distributed
@pytest.mark.long
def test_kernels_load_lazily_and_survive_fork_and_exit(monkeypatch):
    monkeypatch.setenv("HF_DILOCO_LEARNER_THREADS", "2")
    command = [sys.executable, "-c", LIFECYCLE]
    output = subprocess.run(command, capture_output=True, text=True, check=True, timeout=DEADLINE_SECONDS).stdout
    assert output.splitlines() == ["True False 1", *["True True 2"] * 3]
