"""Tests for multi-rank Trainers: parameter consistency, and preemption or failure of a single rank."""

import json
import sys
from pathlib import Path
from typing import Any

import psutil
import pytest
import torch
import train_ranks
from processes import TORCHRUN, TWO_RANKS, Run, start_script
from safetensors.torch import load_file
from support.children import Process, wait_until
from train_tiny import dataset
from transformers import LlamaForCausalLM

from hf_diloco import last_checkpoint
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.saved_run import latest_run

pytestmark = [pytest.mark.distributed, pytest.mark.long]

SCRIPT = Path(train_ranks.__file__)
LAUNCHERS = {"plain": (), "compile": ()}


def skip_without_deepspeed(kind: str) -> None:
    if kind.startswith("zero"):
        pytest.importorskip("deepspeed", reason="DeepSpeed is not installed: pip install -e '.[dev-long]'")


def diary(run: Run, name: str, rank: int) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (run.path / f"{name}.rank-{rank}.jsonl").read_text().splitlines()]


def check_ranks_agree(run: Run, name: str, *, to_the_end: bool = True) -> None:
    """Check that both ranks had the same parameters and learning rate at every recorded step."""
    first, second = (diary(run, name, rank) for rank in (0, 1))
    num_steps = max(len(first), len(second)) if to_the_end else min(len(first), len(second))
    assert num_steps > 1
    assert first[:num_steps] == second[:num_steps]


def check_saved(run: Run, name: str) -> None:
    """Check that ``trainer.save_model()`` wrote the same model as the syncer."""
    (file,) = (run.directory / "model").glob("*.safetensors")
    theirs, ours = load_file(file), load_file(run.path / f"{name}.saved" / file.name)
    assert ours.keys() == theirs.keys()
    assert all(torch.equal(ours[key], theirs[key]) for key in theirs), name


def check_best(run: Run) -> None:
    """Check that the best global model loads with ``from_pretrained`` and has the reported loss."""
    losses = [line["loss"] for line in run.tape() if line["kind"] == "evaluation"]
    assert losses
    model = LlamaForCausalLM.from_pretrained(run.path / "out" / "best").eval()
    batch = torch.tensor([row["input_ids"] for row in dataset(train_ranks.EVALUATED)[:8]])
    with torch.no_grad():
        assert float(model(input_ids=batch, labels=batch).loss) == pytest.approx(min(losses), rel=1e-4)


def test_learners_with_different_layouts_train_together(start_run: Any) -> None:
    run = start_run(
        script=SCRIPT, expected_learners=3, num_fragments=4, sync_every=8, finish_wait_seconds=120, eval_every=20
    )
    kinds = ("fsdp2", "ddp", "plain")  # the first one evaluates
    for learner_id, kind in enumerate(kinds):
        launcher = LAUNCHERS.get(kind, TWO_RANKS)
        run.start_learner(learner_id, launcher=launcher, kind=kind, max_steps=60, step_seconds=0.3, evaluate=8)
    for process in (*run.learners.values(), run.syncer):
        assert process.wait() == 0, process.tail()
    assert any(len(line["participants"]) == 3 for line in run.rounds())  # how many depends on their speeds
    merged = {(one["learner_id"], line["fragment_index"]) for line in run.rounds() for one in line["participants"]}
    assert merged == {(learner_id, index) for learner_id in range(3) for index in range(4)}
    check_best(run)
    saved = latest_run(RunDirectory(run.directory, create=False)).tensors()
    for learner_id, kind in enumerate(kinds):
        held = torch.load(run.path / f"learner-{learner_id}.pt")
        assert all(torch.equal(saved[name], held[name]) for name in saved), kind
        check_saved(run, f"learner-{learner_id}")
        if kind != "plain":
            check_ranks_agree(run, f"learner-{learner_id}")


@pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated:FutureWarning")  # PEFT's
@pytest.mark.parametrize("kind", [pytest.param("compile", marks=pytest.mark.extended), "lora", "zero3"])
def test_single_learner_matches_plain_training(start_run: Any, tmp_path: Path, kind: str) -> None:
    """This test covers Trainer only. See test_accelerate_processes.py for FSDP2 and ZeRO-2."""
    skip_without_deepspeed(kind)
    options = {"kind": kind, "max_steps": 60, "hidden_size": 32, "batch_size": 2}
    launcher = LAUNCHERS.get(kind, TWO_RANKS)
    plain = start_script(tmp_path, "plain", {}, script=SCRIPT, launcher=launcher, data_seed=0, **options)
    if kind == "compile":
        plain.wait()  # the learner then finds the compiled kernels in Inductor's cache
    run = start_run(
        script=SCRIPT, num_fragments=6, sync_every=12, outer_lr=1.0, outer_momentum=0.0, wire_format="fp32",
        eval_every=20 if kind == "zero3" else 1000,
    )  # fmt: skip
    learner = run.start_learner(0, launcher=launcher, evaluate=8, **options)
    for process in (plain, learner, run.syncer):
        assert process.wait() == 0, process.tail()
    check_saved(run, "learner-0")
    if kind == "zero3":
        check_best(run)
    if launcher:
        check_ranks_agree(run, "learner-0")
    theirs, ours = flat(torch.load(tmp_path / "plain.pt")), flat(torch.load(run.path / "learner-0.pt"))
    network = train_ranks.network_of(kind, 32)
    moved = theirs - flat({name: value.detach() for name, value in network.named_parameters()})
    assert float((ours - theirs).norm() / moved.norm()) <= 1e-4
    merges = [line["fragment_index"] for line in run.rounds()]
    assert min(merges.count(index) for index in range(6)) >= 3
    (account,) = run.status()["learners"]
    assert account["tokens_merged"] == account["tokens_trained"] == 60 * (2 if launcher else 1) * 2 * 32


def test_zero_clips_like_one_combined_batch(tmp_path: Path) -> None:
    skip_without_deepspeed("zero")
    command = [sys.executable, SCRIPT.with_name("ranks.py"), 2, SCRIPT.with_name("clip_with_zero.py")]
    process = Process(command, tmp_path / "log.txt", {"DS_ACCELERATOR": "cpu"})
    assert process.wait() == 0, process.tail()


def flat(values: dict[str, torch.Tensor]) -> torch.Tensor:
    return torch.cat([values[name].flatten().double() for name in sorted(values)])


# Files in the checkpoint of a learner with several ranks.
CHECKPOINT = {
    "ddp": {"model.safetensors", "optimizer.pt"},
    "fsdp2": {"pytorch_model_fsdp.bin", "optimizer.bin"},
    "zero3": {"latest", "zero_to_fp32.py"},
}


@pytest.mark.parametrize(("kind", "victim"), [("ddp", 0), ("fsdp2", 0), ("zero3", 1)])
def test_learner_recovers_from_rank_failure_and_preemption(start_run: Any, kind: str, victim: int) -> None:
    """Check that a rank failure stops only the learner that the rank belongs to.

    After a restart, all ranks must resume from the checkpoint and then exit together when preempted.
    """
    skip_without_deepspeed(kind)
    run = start_run(script=SCRIPT, expected_learners=2, num_fragments=4, sync_every=4, link_timeout_seconds=5)
    run.start_learner(0, kind="plain", max_steps=100_000, step_seconds=0.3)
    options = {"launcher": TORCHRUN, "kind": kind, "max_steps": 100_000, "step_seconds": 0.2, "resume": 1}
    directory = str(run.path / "out" / "learner-1")
    learner = run.start_learner(1, name="first", save_steps=5, **options)
    until_merged(run, 1)
    wait_until(lambda: last_checkpoint(directory), "a checkpoint")
    ranks_of(learner)[victim].kill()
    assert run.learners.pop(1).wait() != 0, learner.tail()
    run.wait_for_rounds(4, lambda line: True, "merges without it", since=len(run.rounds()))
    check_ranks_agree(run, "first", to_the_end=False)

    saved_step = int(last_checkpoint(directory).rpartition("-")[2])
    learner = run.start_learner(1, name="second", **options)
    until_merged(run, 2)
    if kind != "ddp":
        check_resumed(run, learner, saved_step)
    ranks_of(learner)[1].terminate()  # rank 0 learns of the signal only from this rank
    assert learner.wait() == 0, learner.tail()
    check_ranks_agree(run, "second")
    checkpoint = Path(last_checkpoint(directory))
    assert checkpoint.name == f"checkpoint-{diary(run, 'second', 0)[-1]['step']}"
    files = {path.name for path in checkpoint.iterdir()}
    assert {*CHECKPOINT[kind], "trainer_state.json", "rng_state_0.pth", "rng_state_1.pth"} <= files, files

    def last_leave() -> dict[str, Any]:
        return [line for line in run.tape() if line["kind"] == "leave" and line["learner_id"] == 1][-1]

    wait_until(lambda: "told to stop" in last_leave()["reason"], "the leave on the tape")
    assert not last_leave()["for_good"]
    assert run.learners[0].running()


def until_merged(run: Run, num_lives: int) -> None:
    """Wait until the given process of learner 1 takes part in a round."""

    def life() -> list[str]:
        joins = [line for line in run.tape() if line["kind"] == "join" and line["learner_id"] == 1]
        return list(dict.fromkeys(line["incarnation"] for line in joins))[num_lives - 1 :]

    (newest,) = wait_until(lambda: run.learners[0].running() and life(), "the learner to join")
    run.wait_for_rounds(
        1, lambda line: any(newest in who["update_id"] for who in line["participants"]), "merges of the learner"
    )


def ranks_of(learner: Process) -> dict[int, psutil.Process]:
    """Return the training processes by rank."""
    found = {}
    for process in psutil.Process(learner.pid).children(recursive=True):
        if str(SCRIPT) in process.cmdline()[:3]:
            found[int(process.environ()["RANK"])] = process
    return found


def moments(run: Run, name: str, rank: int) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (run.path / f"{name}.rank-{rank}.moments").read_text().splitlines()]


def check_resumed(run: Run, learner: Process, saved_step: int) -> None:
    """Check that both ranks restored the optimizer state from the last complete checkpoint and skipped the warm-up."""
    log = learner.tail(1 << 20)
    assert "resuming with the restored optimizer state" in log
    assert "is warmed up" not in log
    for rank in (0, 1):
        begins = moments(run, "second", rank)[0]
        assert begins["begins"]
        saved = [line for line in moments(run, "first", rank) if line["step"] == saved_step]
        assert [line["digest"] for line in saved if not line["begins"]] == [begins["digest"]] != [None]
        assert diary(run, "second", rank)[1]["step"] == begins["step"] + 1 > saved_step  # It skips missed steps.
