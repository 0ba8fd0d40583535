"""Tests that train each model type with two Trainers and compare the export with the syncer's parameters."""

import functools
from typing import Any

import peft
import pytest
import torch
import transformers as hf
from support import model_kinds
from trainers import Run, plugin

from hf_diloco import DiLoCoCallback, shard_dataset
from hf_diloco.syncer.export.model_directory import export_model

pytestmark = [
    pytest.mark.long,
    pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated:FutureWarning"),  # PEFT's
    pytest.mark.filterwarnings("ignore:`gradient_checkpointing:FutureWarning"),  # TRL's
]


@pytest.fixture
def train(run: Any, tmp_path: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return a function that trains a model type with two learners and runs the common checks."""
    monkeypatch.setenv("HF_DILOCO_DIVIDE_BATCH", "off")  # so that the tokens follow from the steps

    def run_to_the_end(kind: str) -> tuple[Run, list[hf.Trainer]]:
        here = run(expected_learners=2)
        trainers = []
        for learner_id in (0, 1):
            callback = DiLoCoCallback(plugin(learner_id), link=functools.partial(here.hub.connect, learner_id))
            shard = functools.partial(shard_dataset, num_shards=2, plugin=plugin(learner_id))
            trainers.append(
                model_kinds.make_trainer(kind, tmp_path / "base", tmp_path / "out", learner_id, shard, callback)
            )
        here.train(*trainers)
        values, _, _ = here.syncer.model()
        for trainer in trainers:
            held = {name: value for name, value in trainer.model.named_parameters() if value.requires_grad}
            assert all(torch.equal(held[name], value.to(held[name].dtype)) for name, value in values.items())
            assert len({id(value) for value in held.values()}) == len(values)
        for learner in here.syncer.status()["learners"]:
            steps = learner["steps"] * model_kinds.BATCH_SIZE
            assert learner["tokens_trained"] == steps * model_kinds.tokens_of(kind) > 0
        assert any(len(line["participants"]) == 2 for line in here.lines("round"))
        export_model(*here.syncer.model(), tmp_path / "model")
        return here, trainers

    return run_to_the_end


def check_statistics(trainers: list[hf.Trainer], values: dict[str, torch.Tensor]) -> None:
    """Check that batch norm statistics are averaged over the learners."""
    held = [dict(trainer.model.named_buffers()) for trainer in trainers]
    names = [name for name in held[0] if name.endswith("running_mean")]
    assert names
    for name in names:  # only bounds are checked, because the final token counts can arrive after the average
        low, high = (which(held[0][name], held[1][name]) for which in (torch.minimum, torch.maximum))
        assert bool(((values[name] >= low - 1e-6) & (values[name] <= high + 1e-6)).all())
        assert bool(values[name].any()), "the model began with zeros"
    counters = [name for name in held[0] if name.endswith("num_batches_tracked")]
    assert counters
    assert all(int(values[name]) in {int(buffers[name]) for buffers in held} for name in counters)


@pytest.mark.parametrize("kind", [kind for kind in model_kinds.WHOLE if kind != "llama"])
@pytest.mark.extended
def test_full_model_export_matches_syncer(train: Any, tmp_path: Any, kind: str) -> None:
    here, trainers = train(kind)
    model, info = model_kinds.WHOLE[kind][1].from_pretrained(tmp_path / "model", output_loading_info=True)
    assert not any(info.values()), info
    trained, auxiliary, _ = here.syncer.model()
    values, found = {**trained, **auxiliary}, model.state_dict()
    assert len(values) > 10
    for name, value in values.items():
        assert torch.equal(found[name], value), name
    own = {id(tensor) for name, tensor in model.state_dict(keep_vars=True).items() if name in values}
    rest = [name for name, tensor in model.state_dict(keep_vars=True).items() if id(tensor) not in own]
    assert not rest, "tensors of the model that the run did not have"
    if kind == "resnet":
        check_statistics(trainers, values)
    files = {path.name for path in (tmp_path / "model").iterdir()}
    assert {"config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json", "README.md"} <= files
    assert ("generation_config.json" in files) == model.can_generate()
    if kind == "llava":
        assert isinstance(hf.AutoProcessor.from_pretrained(tmp_path / "model"), hf.LlavaProcessor)


@pytest.mark.parametrize("kind", ["lora-dpo", "lora-grpo", "lora-head", "lora-quantised"])
def test_adapter_export_matches_syncer(train: Any, tmp_path: Any, kind: str) -> None:
    if kind == "lora-quantised":
        pytest.importorskip("bitsandbytes", reason="bitsandbytes is not installed: pip install -e '.[dev-long]'")
    model_kinds.save_base(tmp_path / "base")
    here, _ = train(kind)
    values, auxiliary, _ = here.syncer.model()
    found = dict(peft.AutoPeftModelForCausalLM.from_pretrained(tmp_path / "model").named_parameters())
    assert {name for name in found if ".lora_" in name or ".modules_to_save." in name} == values.keys()
    assert all(torch.equal(found[name].detach(), value) for name, value in values.items())
    assert any(bool(value.any()) for name, value in values.items() if "lora_B" in name), "lora_B starts at zero"
    assert not auxiliary, "nothing of the base model is kept"
