"""Tests that run unmodified Accelerate training loops as learners with one or two ranks each."""

import json
import os
import signal
import sys
from collections import Counter
from pathlib import Path

import pytest
import torch
from distributed.processes import SYNCER, TWO_RANKS, Run
from safetensors.torch import load_file
from support.children import Process, wait_until
from two_ways import SETTINGS, intended

from hf_diloco.integrations import runner
from hf_diloco.processes.target import LOOP_ATTACHED, RUNNER

pytestmark = [pytest.mark.conformance, pytest.mark.distributed]

SCRIPTS = Path(__file__).parents[1] / "dropin" / "scripts"
NUM_EXAMPLES, NUM_EPOCHS = 192, 2
CPU = {"ACCELERATE_USE_CPU": "true"}


def records(path, key, learner="*"):
    lines = [line for file in sorted(path.glob(f"records-{learner}-*.jsonl")) for line in file.read_text().splitlines()]
    return [record[key] for record in map(json.loads, lines) if key in record]


def examples(path):
    return Counter(number for batch in records(path, "examples") for number in batch)


def train(path, script, *arguments, num_ranks=1, transport="direct", **environment):
    """Run two learners to completion, restarting any killed learner, and return the data coverage."""
    # The direct transport starts no further interpreters. The syncer lingers because a restart may outlast the run.
    run = Run(path, **SETTINGS, transport=transport, link_timeout_seconds=120, linger_seconds=600)
    launcher = [*TWO_RANKS, runner.__file__] if num_ranks == 2 else [sys.executable, "-m", RUNNER]

    def start(index):
        variables = {**run.learner_environment(index), **CPU, "HF_DILOCO_TRANSPORT": transport, **environment}
        variables["HF_DILOCO_SHARED_DIRECTORY"] = "1"  # as `hf-diloco launch` sets it
        command = [*launcher, SCRIPTS / script, f"--num_train_epochs={NUM_EPOCHS}", *arguments]
        rpc_role = "courier" if transport == "rpc" else None
        return Process(command, path / f"learner-{index}.log", variables, directory=path, rpc_role=rpc_role)

    learners = [start(0), start(1)]
    try:
        if "KILL_AT_BATCH" in environment:
            wait_until(lambda: not all(process.running() for process in learners), "a kill")
            assert (path / "killed").is_symlink(), learners[0].tail() + learners[1].tail()
            victim = int(os.readlink(path / "killed"))
            learners[victim].wait()
            learners[victim] = start(victim)
            # Each rank of the script lists the checkpoints while the other learner adds new ones.
            while learners[victim].wait() and "load different checkpoints" in learners[victim].tail():
                learners[victim] = start(victim)
        for process in learners:
            assert process.wait() == 0, process.tail()
        run.syncer.signal(signal.SIGTERM)
        assert run.syncer.wait() == 0, run.syncer.tail()
    finally:
        for process in learners:
            process.kill()
        run.end()
    (coverage,) = run.status()["coverage"]
    return coverage


def assert_saved_the_global_model(path, name):
    expected = load_file(path / "out" / name)
    if "lora" in name:  # the export includes lora_alpha / r, and repeats each tensor under its name in a pipeline
        expected = {key: 4 * tensor if "lora_B" in key else tensor for key, tensor in expected.items()}
        expected |= {f"unet.{key}": tensor for key, tensor in expected.items()}
    torch.testing.assert_close(load_file(path / "run/model" / name), expected, rtol=0, atol=0)


def test_no_trainer_script_matches_ddp(tmp_path):
    ddp, path = tmp_path / "ddp", tmp_path / "learners"
    ddp.mkdir()
    ranks = Process([*TWO_RANKS, SCRIPTS / "no_trainer.py"], ddp / "log", CPU, directory=ddp)
    assert ranks.wait() == 0, ranks.tail()
    coverage = train(path, "no_trainer.py")
    assert f"{LOOP_ATTACHED} of LlamaForCausalLM. The run has 2 epochs" in (path / "learner-0.log").read_text()
    intended("Repeated examples")  # under CPU load, a late data assignment can cause duplicates, which the run reports
    assert examples(path) >= examples(ddp) == Counter([*range(NUM_EXAMPLES)] * NUM_EPOCHS)
    assert examples(path).total() - coverage["num_repeated"] == examples(ddp).total()
    assert_saved_the_global_model(path, "model.safetensors")
    for learner in (0, 1):
        rates = records(path, "rate", learner)
        assert rates == sorted(rates, reverse=True)
    assert min(records(path, "rate")) < 0.4 * max(records(ddp, "rate")), "half of the steps would leave half the rate"
    first, second = (records(path, "eval_loss", learner) for learner in (0, 1))
    assert len(first) == len(second) == len(records(ddp, "eval_loss")) // 2
    assert first[-1] == second[-1] < first[0], "the last evaluation sees the global model"
    intended("Loop checkpoints")
    assert {state.name for state in path.glob("out/step_*/*")} == {"learner-0-state", "learner-1-state"}


@pytest.mark.long
def test_join_attaches_to_a_loop(tmp_path):
    run = Run(tmp_path, num_fragments=3, sync_every=3, transport="direct")
    try:
        address = run.learner_environment(0)["HF_DILOCO_SYNCER"]
        options = ["--token-file", run.directory / "token", "--transport", "direct", "--attach", "loop"]
        command = [sys.executable, *SYNCER, "join", *options, address, SCRIPTS / "no_trainer.py"]
        learner = Process(command, tmp_path / "join.log", CPU, directory=tmp_path, forks=True)
        assert learner.wait() == 0, learner.tail()
        assert run.syncer.wait() == 0, run.syncer.tail()
    finally:
        run.end()
    assert examples(tmp_path) == Counter([*range(NUM_EXAMPLES)] * NUM_EPOCHS)
    assert_saved_the_global_model(tmp_path, "model.safetensors")


def check_recovery_from_a_kill(path, weights, *command, **options):
    coverage = train(path, *command, KILL_AT_BATCH="8", **options)
    assert "Resuming from step" in (path / f"learner-{os.readlink(path / 'killed')}.log").read_text()
    assert (coverage["num_trained"], coverage["num_unread"]) == (NUM_EXAMPLES * NUM_EPOCHS, 0)
    assert examples(path) >= Counter([*range(NUM_EXAMPLES)] * NUM_EPOCHS)
    assert examples(path).total() < 1.5 * NUM_EXAMPLES * NUM_EPOCHS
    assert_saved_the_global_model(path, weights)


@pytest.mark.long
def test_script_survives_a_kill_over_rpc(tmp_path):
    check_recovery_from_a_kill(tmp_path, "model.safetensors", "no_trainer.py", transport="rpc")


@pytest.mark.long
@pytest.mark.parametrize(
    ("command", "num_ranks", "weights"),
    [
        ("no_trainer.py", 2, "model.safetensors"),
        ("diffusion.py --lora", 1, "pytorch_lora_weights.safetensors"),
        ("diffusion.py", 2, "diffusion_pytorch_model.safetensors"),
    ],
)
def test_script_survives_a_kill(tmp_path, command, num_ranks, weights):
    length = {"HF_DILOCO_EPOCHS": str(NUM_EPOCHS)} if "diffusion" in command else {}  # its schedule is constant
    check_recovery_from_a_kill(tmp_path, weights, *command.split(), num_ranks=num_ranks, **length)
    if "diffusion" in command:
        states = Counter(state.name for state in tmp_path.glob("out/checkpoint-*/*"))
        assert 1 <= max(states.values()) <= 2, "each learner deletes its own states, and counts those of both"
        loader = Process([sys.executable, __file__, *command.split()[1:]], tmp_path / "load.log", directory=tmp_path)
        assert loader.wait() == 0, loader.tail()


def load_with_diffusers(is_lora):
    """Check that diffusers loads the export and that its outputs match those of the model saved by the script."""
    sys.path.insert(0, str(SCRIPTS))
    from diffusion import UNet, make_unet

    outputs = []
    for directory in ("out", "run/model"):
        unet = make_unet() if is_lora else UNet.from_pretrained(directory)
        if is_lora:
            unet.load_lora_adapter(directory, prefix=None, weight_name="pytorch_lora_weights.safetensors")
        outputs.append(unet(torch.ones(1, 2, 4, 4), 1).sample)
    assert torch.equal(*outputs)
    assert not torch.equal(outputs[0], make_unet()(torch.ones(1, 2, 4, 4), 1).sample)


if __name__ == "__main__":
    load_with_diffusers("--lora" in sys.argv)
