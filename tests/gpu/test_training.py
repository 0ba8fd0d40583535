"""Tests for training with Trainer on a GPU, using an in-process syncer."""

import gc
import re
import shlex
import signal
import sys
from pathlib import Path

import pytest
import torch
from host_waits import host_waits
from support.children import Process, wait_until
from trainers import make_model
from transformers import AutoModelForCausalLM, TrainerCallback

from hf_diloco.protocol.learner.state import LearnerState

SCRIPT = Path(__file__).with_name("train_once.py")


def assert_global_model(run, trainers):
    values, _, _ = run.syncer.model()
    for trainer in trainers:
        for name, parameter in trainer.model.named_parameters():
            assert parameter.is_cuda
            assert torch.equal(parameter.cpu(), values[name]), name
    for account in run.directory.read_status()["learners"]:
        assert account["tokens_merged"] + account["tokens_overwritten"] == account["tokens_trained"] > 0


def check_two_learners(run, settings, arguments):
    run = run(expected_learners=2, min_quorum=2, **settings)
    trainers = [run.trainer(learner_id, use_cpu=False, max_steps=8, **arguments) for learner_id in (0, 1)]
    run.train(*trainers)
    assert_global_model(run, trainers)
    assert any(len(line["participants"]) == 2 for line in run.lines("round"))


@pytest.mark.fast
@pytest.mark.usefixtures("one_device")
@pytest.mark.parametrize(
    ("settings", "arguments"),
    [({"eval_every": 3}, {"bf16": True}), ({"wire_format": "int4"}, {"fp16": True})],
    ids=["bf16", "fp16"],
)
def test_two_learners_end_with_global_model(run, settings, arguments):
    check_two_learners(run, settings, arguments)


@pytest.mark.fast
@pytest.mark.usefixtures("one_device")
def test_large_fragments_are_read_one_at_a_time(run, monkeypatch):
    def plan(progress, *args, original=LearnerState.plan):
        operations = original(progress, *args)
        num_cuts.append(progress.num_cuts)
        return operations

    num_cuts = []
    monkeypatch.setattr("hf_diloco.protocol.learner.copy_budget.MAX_PINNED_BYTES", 0)
    monkeypatch.setattr(LearnerState, "plan", plan)
    run = run()
    trainer = run.trainer(0, use_cpu=False, max_steps=4)
    run.train(trainer)
    assert_global_model(run, [trainer])
    assert max(num_cuts) == 1


@pytest.mark.fast
@pytest.mark.usefixtures("one_device")
def test_pinned_memory_stays_bounded_when_all_fragments_are_due(run, monkeypatch, record_property):
    block_bytes, num_copies = 32 << 10, 2  # a block holds one of the 24 fragments
    monkeypatch.setattr("hf_diloco.protocol.learner.copy_budget.MAX_PINNED_BYTES", num_copies * block_bytes)
    monkeypatch.setattr("hf_diloco.protocol.syncer.transfers.flow._MIN_WINDOW_BYTES", 0)
    model = make_model()
    model.resize_token_embeddings(5000, mean_resizing=False)
    run = run(num_fragments=24, sync_every="auto")  # the default, which wants a merge at every step
    trainer = run.trainer(0, model=model, use_cpu=False, max_steps=8)
    before = torch.cuda.host_memory_stats()["allocated_bytes.current"]
    run.train(trainer)
    num_blocks = (torch.cuda.host_memory_stats()["allocated_bytes.current"] - before) / block_bytes
    record_property("Pinned memory", f"{num_blocks:.1f} of 24 fragments, with {num_copies} copies per step")
    assert_global_model(run, [trainer])
    # One step's reads, two steps' merges, and as many again whose copies or references are about to end.
    assert num_blocks <= 2 * 3 * num_copies


class SteadyState(TrainerCallback):
    """A callback that counts device synchronizations between merges.

    It records the count at each logging step that follows a new merge, and stops training after two such steps.
    """

    def __init__(self, waits):
        self.marks = []
        self._waits = waits
        self._outer_step = 0

    def on_log(self, args, state, control, logs=None, **kwargs):
        if logs["diloco/merged_fraction"] > 0 and logs["diloco/outer_step"] > self._outer_step:
            self._outer_step = logs["diloco/outer_step"]
            self.marks.append(len(self._waits))
            control.should_training_stop = len(self.marks) >= 2


@pytest.mark.fast
@pytest.mark.usefixtures("one_device")
@pytest.mark.parametrize("on_arrival", ["carry", "overwrite"])
def test_training_steps_do_not_synchronize_device(run, on_arrival):
    run = run(on_arrival=on_arrival, expected_learners=2, start_timeout_seconds=0)  # so that it corrects its clipping
    run.thread.start()
    with host_waits() as waits:
        steady = SteadyState(waits)
        run.trainer(0, steady, use_cpu=False, max_steps=1000, logging_steps=11).train()
    sites = waits[steady.marks[0] : steady.marks[1]]
    assert sites, "Transformers itself waits at every step, so the recording is broken"
    assert [site for site in sites if site.startswith("hf_diloco.")] == []


@pytest.mark.fast
@pytest.mark.usefixtures("one_device")
def test_joining_does_not_retain_pinned_copy_of_model(run):
    def pinned_bytes():
        # In PyTorch 2.11, "active_bytes" of `host_memory_stats` never falls, so this counts the tensors themselves.
        gc.collect()
        pinned = [one for one in gc.get_objects() if type(one) is torch.Tensor and one.is_pinned()]
        return sum({one.untyped_storage().data_ptr(): one.untyped_storage().nbytes() for one in pinned}.values())

    class AfterJoining(TrainerCallback):
        def on_train_begin(self, args, state, control, model=None, **kwargs):
            assert pinned_bytes() - before < 4 * model.num_parameters()

    control = torch.empty(64, pin_memory=True)
    before = pinned_bytes()
    assert before >= control.nbytes
    run = run()
    run.train(run.trainer(0, AfterJoining(), use_cpu=False, max_steps=1))


@pytest.mark.fast
@pytest.mark.devices(2)
def test_model_can_span_two_devices(run, tmp_path):
    make_model().save_pretrained(tmp_path / "base")
    places = {"model.embed_tokens": 0, "model.rotary_emb": 0, "model.layers": 1, "model.norm": 1, "lm_head": 1}
    model = AutoModelForCausalLM.from_pretrained(tmp_path / "base", device_map=places)
    run = run()
    trainer = run.trainer(0, model=model, use_cpu=False, max_steps=4)
    run.train(trainer)
    assert {parameter.device.index for parameter in model.parameters()} == {0, 1}
    assert_global_model(run, [trainer])


@pytest.mark.distributed
@pytest.mark.devices(2)
def test_commands_suggested_by_multi_gpu_error_work(tmp_path):
    def start(name, *launcher, **environment):
        command = [sys.executable, *launcher, SCRIPT, tmp_path / name]
        variables = {"CUDA_VISIBLE_DEVICES": "0,1", **environment}
        return Process(command, tmp_path / f"{name}.log", variables, forks=bool(launcher))

    refused = start("refused")
    assert refused.wait() == 1
    options, devices = re.search(r"`accelerate launch (.*?)`.*CUDA_VISIBLE_DEVICES=(\d+)", refused.tail()).groups()
    launcher = ["-m", "accelerate.commands.launch", *shlex.split(options), "--main_process_port", "0"]
    for process in (start("all", *launcher), start("one", CUDA_VISIBLE_DEVICES=devices)):
        assert process.wait() == 0, process.tail()
        assert "the run has finished" in process.log.read_text()


@pytest.mark.fast
@pytest.mark.usefixtures("one_device")
def test_last_step_is_merged_after_sigterm(run):
    class Preempt(TrainerCallback):
        def on_optimizer_step(self, args, state, control, **kwargs):
            if state.global_step == 4:  # the first step of the second epoch
                signal.raise_signal(signal.SIGTERM)

    run = run(wire_format="fp32")
    trainer = run.trainer(0, Preempt(), use_cpu=False, max_steps=100)
    masks = []
    trainer.model.register_forward_pre_hook(
        lambda _, __, inputs: masks.append(inputs["attention_mask"]), with_kwargs=True
    )
    run.thread.start()
    with pytest.raises(SystemExit):
        trainer.train()
    wait_until(lambda: run.lines("leave"), "the learner to leave")
    run.end()
    (account,) = run.directory.read_status()["learners"]
    assert account["tokens_merged"] == account["tokens_trained"] == sum(int(mask.sum()) for mask in masks)
    values, _, _ = run.syncer.model()
    for name, parameter in trainer.model.named_parameters():
        torch.testing.assert_close(values[name], parameter.cpu(), rtol=0, atol=1e-6)
