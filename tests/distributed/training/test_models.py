"""Tests that a model trained by two learners is exported in a loadable format and matches the syncer's state exactly.

These tests cover one full model and one adapter. Other architectures are tested in-process in test_kinds_of_models.py.
"""

from pathlib import Path
from typing import Any

import peft
import pytest
import torch
import train_models
import transformers as hf
from processes import TWO_RANKS, Run
from support import model_kinds

from hf_diloco.algorithm.codec import encoded_size
from hf_diloco.cli.commands.export import export
from hf_diloco.core.auxiliary import OPTIMIZER_SUMMARY
from hf_diloco.core.packing import pack_tensors
from hf_diloco.protocol.syncer.transfers.link_policy import allows_lagging
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.saved_run import SavedRun, latest_run

pytestmark = [
    pytest.mark.distributed,
    pytest.mark.long,
    pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated:FutureWarning"),  # PEFT's
]


@pytest.fixture
def train(start_run: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Train a model with two learners and run the checks that apply to every architecture."""

    def run_to_the_end(
        kind: str, num_processes: int = 1, *, may_lag: bool = True, **options: Any
    ) -> tuple[Run, SavedRun]:
        monkeypatch.setenv("HF_DILOCO_NUM_SHARDS", "2")
        # Each merge waits for both learners: on busy cores, a late one could otherwise lose steps.
        settings = {"expected_learners": 2, "min_quorum": 2, "num_fragments": 4, "sync_every": 4}
        # Busy cores look like a slow link. The run would then choose a coarser format, or let a learner lag and send
        # it differences whose size depends on their values. A limit on the grace window rules out lagging.
        settings["wire_format"] = "bf16"
        if not may_lag:
            settings["max_grace_seconds"] = 60
        run = start_run(script=Path(train_models.__file__), **settings)
        for learner_id, launcher in enumerate(((), TWO_RANKS if num_processes == 2 else ())):
            run.start_learner(learner_id, launcher=launcher, kind=kind, **options)
        for process in (*run.learners.values(), run.syncer):
            assert process.wait() == 0, process.tail()
        saved = latest_run(RunDirectory(run.directory, create=False))
        check_learners(run, saved, kind, {0: 1, 1: num_processes})
        check_export(run, saved, tmp_path / "exported")
        return run, saved

    return run_to_the_end


def check_learners(run: Run, saved: SavedRun, kind: str, num_processes: dict[int, int]) -> None:
    """Check that both learners took part in merges, ended with the global parameters and counted tokens correctly."""
    values = saved.tensors()
    for learner_id in (0, 1):
        merged = [line for line in run.rounds() if learner_id in (who["learner_id"] for who in line["participants"])]
        assert {line["fragment_index"] for line in merged} == {0, 1, 2, 3}
        held = torch.load(run.path / f"learner-{learner_id}.pt")
        assert held.keys() == values.keys()
        assert all(torch.equal(held[name], values[name]) for name in values)
    for learner in run.accounts().values():
        batch_size = model_kinds.BATCH_SIZE * num_processes[learner["learner_id"]]
        assert learner["tokens_trained"] == learner["steps"] * batch_size * model_kinds.tokens_of(kind)


def check_export(run: Run, saved: SavedRun, out: Path) -> None:
    """Check that `hf-diloco export` matches the syncer's own export."""
    export(run.directory, out)
    model = run.directory / "model"
    assert {path.name for path in out.iterdir()} == {path.name for path in model.iterdir()}
    for path in out.iterdir():  # a learner's last report of its tokens may come after the last checkpoint
        if path.name != "README.md":
            assert path.read_bytes() == (model / path.name).read_bytes(), path.name
    card = (model / "README.md").read_text()
    tokens = sum(learner["tokens_trained"] for learner in run.status()["learners"])
    steps = f"steps: {run.status()['recipe_step']} of 30"
    for line in ("learners: 2", steps, f"of {tokens:,} trained", " steps on average"):
        assert line in card, (line, card)
    merges = [line for line in run.tape() if line["kind"] == "round"]
    uploads = card.partition("wire format: ")[2].partition(" for updates")[0]
    assert all(update["wire_format"] in uploads for merge in merges for update in merge["participants"]), card


@pytest.mark.extended
def test_full_model_trains_and_exports(train: Any) -> None:
    run, saved = train("llama")
    model, info = hf.AutoModelForCausalLM.from_pretrained(run.directory / "model", output_loading_info=True)
    assert not any(info.values()), info
    assert all(torch.equal(model.state_dict()[name], value) for name, value in saved.tensors().items())
    files = {path.name for path in (run.directory / "model").iterdir()}
    assert {"config.json", "generation_config.json", "model.safetensors", "tokenizer.json", "README.md"} <= files


def test_adapter_trains_and_exports(train: Any, tmp_path: Path) -> None:
    """Check that only the adapter is transferred and that its export loads with PEFT. One learner has two ranks."""
    model_kinds.save_base(tmp_path / "base")
    run, saved = train("lora-sft", num_processes=2, may_lag=False, base=tmp_path / "base")
    model = peft.AutoPeftModelForCausalLM.from_pretrained(run.directory / "model")
    values, found = saved.tensors(), dict(model.named_parameters())
    adapter = {name for name in found if ".lora_" in name or ".modules_to_save." in name}
    assert adapter == values.keys(), "exactly the adapter is trained and exported"
    for name, value in values.items():
        assert torch.equal(found[name].detach(), value), name
    moved = [name for name in values if "lora_B" in name and bool(values[name].any())]
    assert moved, "lora_B starts at zero"

    assert not saved.auxiliary_tensors, "nothing of the base model is kept"
    check_bytes(run, saved)


def check_bytes(run: Run, saved: SavedRun) -> None:
    """Check the exact number of bytes sent from the learners to the syncer and back."""
    assert not allows_lagging(saved.run_spec.config)
    sizes = [fragment.num_parameters for fragment in saved.run_spec.layout.fragments]
    assert sum(sizes) == sum(value.numel() for value in saved.tensors().values())
    tape, status = run.tape(), run.status()
    full, bf16 = [encoded_size(size, "fp32") for size in sizes], [encoded_size(size, "bf16") for size in sizes]
    assert sum(line["kind"] == "join" for line in tape) == 2, "a link was lost, and with it what was on its way"

    sent = 0
    made: list[list[list[int]]] = [[[1, 0]] for _ in sizes]
    for line in run.rounds():
        made[line["fragment_index"]].append(line["version"])
    held: dict[tuple[int, int], list[int]] = {}
    for line in tape:
        if line["kind"] == "applied":
            who = line["learner_id"]
            index = line["fragment_index"]
            version = line["version"]
            number = made[index].index(version)
            fits = number > 0 and held.get((who, index)) == made[index][number - 1]
            sent += bf16[index] if fits else full[index] if number else 0  # equal initial values are not sent
            held[who, index] = version
    assert list(held.values()) == [made[index][-1] for _, index in held], "the run has ended with all at the end"
    assert status["bytes_sent"] == sent

    files = sum(path.stat().st_size for path in (saved.checkpoint.path / "files").iterdir())
    # Both learners also send the configuration after their first step and at the end.
    files += 4 * (saved.checkpoint.path / "files" / "adapter_config.json").stat().st_size
    merged = sum(len(line["participants"]) * bf16[line["fragment_index"]] for line in run.rounds())
    num_late = sum(row["updates_late"] for row in run.accounts().values())

    # Both learners send their optimizer's summary at the end, and before that within 2 % of the traffic.
    # The run stores each summary under a longer name, which includes its dataset.
    stored = saved.checkpoint.load("changed").values()
    (summary,) = {len(pack_tensors({OPTIMIZER_SUMMARY: value})) for value in stored}
    max_summaries = 2 + int(0.02 * (status["bytes_received"] + sent) / summary)
    rest = status["bytes_received"] - (sum(full) + files + merged)
    assert any(0 <= rest - count * summary <= num_late * max(bf16) for count in range(2, max_summaries + 1))
