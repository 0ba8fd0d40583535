"""Tests for tensor- and expert-parallel learners, covering mixed layouts, data distribution, export and preemption."""

import json
import shutil
import sys
from pathlib import Path

import pytest
import torch
import train_parallel
from safetensors.torch import load_file
from support.preloaded import HAS_GPU
from train_parallel import LENGTH, NUM_EXAMPLES
from trainers import make_model
from transformers import AutoModelForCausalLM, MixtralConfig, MixtralForCausalLM

sys.path.append(str(Path(__file__).parents[1] / "distributed"))
from processes import TWO_RANKS, Run

pytestmark = [pytest.mark.distributed, pytest.mark.devices(2)]


@pytest.fixture
def start_run(tmp_path, monkeypatch):
    monkeypatch.setenv("EMULATED_GPUS", "4")
    runs = []

    def start(model, **settings):
        model.save_pretrained(tmp_path / "base")
        settings = {"num_fragments": 2, "sync_every": 4, "link_timeout_seconds": 120, **settings}
        runs.append(Run(tmp_path, script=Path(train_parallel.__file__), **settings))
        return runs[-1]

    yield start
    for run in runs:
        run.end()


def mixtral():
    """Create a model with four experts, because Transformers needs at least one expert per rank to load it."""
    torch.manual_seed(0)
    sizes = {"vocab_size": 64, "hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1}
    return MixtralForCausalLM(MixtralConfig(**sizes, num_attention_heads=2, num_key_value_heads=2, num_local_experts=4))


def start_learner(run, learner_id, num_ranks, sizes, **options):
    launcher = (*TWO_RANKS[:-1], num_ranks) if num_ranks > 1 else ()
    return run.start_learner(learner_id, launcher=launcher, base=run.path / "base", sizes=json.dumps(sizes), **options)


def examples(run, name, rank):
    return [int(word) for word in (run.path / f"{name}.rank-{rank}").read_text().split()]


def assert_same_model(directory, export):
    torch.testing.assert_close(*(load_file(one / "model.safetensors") for one in (directory, export)), rtol=0, atol=0)
    assert json.loads((directory / "config.json").read_text()) == json.loads((export / "config.json").read_text())


@pytest.mark.parametrize(
    ("num_ranks", "sizes"),
    [
        pytest.param(2, {"tp_size": 2}, id="tensor"),  # splits each expert, with packed projections
        pytest.param(4, {"tp_size": 2, "fsdp_size": 2, "ep_size": 2}, id="tensor-expert-fsdp2"),
    ],
)
def test_parallel_and_plain_learners_train_together(start_run, num_ranks, sizes):
    if HAS_GPU and torch.cuda.device_count() < num_ranks:  # `start_run` gives the emulator four devices.
        pytest.skip(f"needs {num_ranks} GPUs")
    run = start_run(mixtral(), expected_learners=2, min_quorum=2)
    learners = [start_learner(run, 0, num_ranks, sizes), start_learner(run, 1, 1, {})]
    for process in (*learners, run.syncer):
        assert process.wait() == 0, process.tail()
    for learner_id in range(2):
        assert_same_model(run.path / f"learner-{learner_id}.saved", run.directory / "model")
    base, final = (load_file(one / "model.safetensors") for one in (run.path / "base", run.directory / "model"))
    assert not any(torch.equal(base[name], final[name]) for name in base)

    by_rank = [examples(run, "learner-0", rank) for rank in range(num_ranks)]
    assert by_rank[::2] == by_rank[1::2], "tensor-parallel ranks share their batches"
    read = [[example for own in by_rank[::2] for example in own], examples(run, "learner-1", 0)]
    assert set(read[0] + read[1]) == set(range(NUM_EXAMPLES))
    assert len(read[0] + read[1]) < NUM_EXAMPLES + num_ranks  # the last batch may be padded
    assert all(read)
    for account, own in zip(run.accounts().values(), read, strict=True):
        assert account["tokens_merged"] == account["tokens_trained"] == len(own) * LENGTH


@pytest.mark.parametrize("keeps_run", [True, False], ids=["same run", "new run"])
def test_preempted_learner_resumes_without_optimizer_state(start_run, keeps_run):
    run = start_run(make_model())
    first = start_learner(run, 0, 2, {"tp_size": 2}, name="first", preempt_at=3)
    assert first.wait() == 0, first.tail()
    (checkpoint,) = (run.path / "out" / "learner-0").glob("checkpoint-*")
    assert not list(checkpoint.glob("optimizer*"))
    if not keeps_run:
        run.end()
        shutil.rmtree(run.directory)
        run.start_syncer()

    second = start_learner(run, 0, 2, {"tp_size": 2}, name="second")
    for process in (second, run.syncer):
        assert process.wait() == 0, process.tail()
    before, after = examples(run, "first", 0), examples(run, "second", 0)
    assert sorted(before + after) == list(range(NUM_EXAMPLES))
    account = run.accounts()[0]
    assert (account["tokens_merged"], account["tokens_lost"]) == (len(before * keeps_run + after) * LENGTH, 0)
    assert_same_model(run.path / "second.saved", run.directory / "model")
    if not keeps_run:
        weights = AutoModelForCausalLM.from_pretrained(checkpoint).state_dict()
        loaded = json.loads((run.path / "second.json").read_text())
        assert loaded == {name: tensor.flatten().tolist() for name, tensor in weights.items()}


def test_pipeline_parallelism_is_rejected_before_joining(start_run):
    run = start_run(make_model())
    learner = start_learner(run, 0, 2, {"pp_size": 2})
    assert learner.wait() != 0
    assert "Pipeline parallelism (pp_size=2) is not supported. Within a learner, use DDP" in learner.tail(1 << 20)
    assert not [line for line in run.tape() if line["kind"] == "join"]
