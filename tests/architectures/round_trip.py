"""Trains a tiny model on two learners, and compares the run's model directory with the learners' models."""

import threading
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import transformers as hf
from integrations.trainers import Run, plugin
from safetensors.torch import load_file
from support.children import DEADLINE_SECONDS
from torch import Tensor

from architectures.tiny_models import BATCH_SIZE, TinyJob
from hf_diloco import DiLoCoCallback
from hf_diloco.syncer.export import weight_files
from hf_diloco.syncer.export.model_directory import export_model

_NUM_STEPS = 3


class _Lockstep(hf.TrainerCallback):
    """Keeps one learner from completing the short run before the thread of the other one gets its turn."""

    def __init__(self) -> None:
        self._barrier = threading.Barrier(2, timeout=DEADLINE_SECONDS)

    def on_pre_optimizer_step(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.global_step < _NUM_STEPS - 1:
            self._barrier.wait()


def check_round_trip(job: TinyJob, directory: Path) -> None:
    model, other = job.models
    initial = [_trainable(one) for one in job.models]
    values, auxiliary, files = _train(job, directory)
    assert torch.equal(_trainable(model), _trainable(other)), "the learners end with different parameters"
    assert not any(torch.equal(_trainable(model), one) for one in initial), "nothing was trained"
    _adopt_average(model, other, auxiliary)

    # At a real size, the export converts one layer at a time.
    with mock.patch.object(weight_files, "_BATCH_BYTES", 1):
        notice = export_model(values, auxiliary, files, directory / "exported")
    assert notice is None, notice
    model.save_pretrained(directory / "saved")
    exported = load_file(directory / "exported" / "model.safetensors")
    saved = load_file(directory / "saved" / "model.safetensors")
    assert exported.keys() == saved.keys(), f"other names than from save_pretrained: {exported.keys() ^ saved.keys()}"
    for name, tensor in saved.items():
        assert torch.equal(exported[name], tensor), f"{name} differs from that of save_pretrained"

    reloaded, problems = type(model).from_pretrained(directory / "exported", output_loading_info=True)
    assert not any(problems.values()), problems
    torch.testing.assert_close(_logits(reloaded, job), _logits(model, job))


def _train(job: TinyJob, directory: Path) -> Any:
    """Train both models, and return the syncer's final one."""
    run = Run(directory, expected_learners=2, min_quorum=2, num_fragments=2, sync_every=2)
    lockstep = _Lockstep()
    trainers = []
    for learner_id, model in enumerate(job.models):
        args = hf.TrainingArguments(
            str(directory / "out"),
            max_steps=_NUM_STEPS,
            per_device_train_batch_size=BATCH_SIZE,
            learning_rate=1e-3,
            remove_unused_columns=False,
            save_strategy="no",
            use_cpu=True,
            report_to=[],
            disable_tqdm=True,
        )
        callback = DiLoCoCallback(plugin(learner_id), link=partial(run.hub.connect, learner_id))
        trainers.append(hf.Trainer(model, args, train_dataset=job.rows, callbacks=[callback, lockstep]))
        trainers[-1].remove_callback(hf.PrinterCallback)
    try:
        run.train(*trainers)
    finally:
        run.end()
    merged = {one["learner_id"] for merge in run.lines("round") for one in merge["participants"]}
    assert merged == {0, 1}, f"only the learners {merged} were merged"
    return run.syncer.model()


def _adopt_average(model: Any, other: Any, auxiliary: dict[str, Tensor]) -> None:
    """Give `model` the run's value of what each learner changes without gradients, which must lie between theirs."""
    own, others = model.state_dict(), other.state_dict()
    for name, value in auxiliary.items():
        if not torch.equal(own[name], others[name]):
            nearest = value.clamp(torch.minimum(own[name], others[name]), torch.maximum(own[name], others[name]))
            assert torch.allclose(value, nearest, atol=1e-6), f"{name} is no average of the learners' values"
            own[name].copy_(value)


def _trainable(model: Any) -> Tensor:
    return torch.cat([one.detach().flatten() for one in model.parameters() if one.requires_grad])


@torch.no_grad()
def _logits(model: Any, job: TinyJob) -> Tensor:
    # Some models draw random numbers even in evaluation mode.
    hf.set_seed(0)
    return model.eval()(**job.batch).logits
