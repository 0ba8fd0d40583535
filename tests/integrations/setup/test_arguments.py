"""Tests that invalid arguments are rejected immediately, with an error that shows the value and how to fix it."""

import contextlib
import dataclasses
import inspect
import os
import pathlib
import queue
import signal
import sys
import threading
import time

import pytest
import torch
from accelerate import Accelerator
from accelerate.data_loader import skip_first_batches
from accelerate.state import AcceleratorState
from support.children import DEADLINE_SECONDS
from support.in_process import InProcessHub
from torch.utils.data import DataLoader
from trainers import make_data, make_model, make_trainer, plugin
from transformers import HfArgumentParser, Trainer, TrainerCallback, TrainingArguments, get_scheduler

from hf_diloco import DiLoCo, DiLoCoCallback, DiLoCoPlugin, SyncerConfig
from hf_diloco.errors import (
    ConfigError,
    DiLoCoError,
    LearnerRefusedError,
    MessageError,
    SyncerUnreachableError,
    UnsupportedError,
)
from hf_diloco.learner import joining
from hf_diloco.learner.exchange import Exchange
from hf_diloco.learner.preemption import Preemption
from hf_diloco.links.base import LinkUp
from hf_diloco.links.syncer_end import NetworkSyncerLinks
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.pace import Clock
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.syncer.service import Syncer

pytestmark = pytest.mark.fast


@pytest.fixture
def loop():
    """Return an accelerator with a prepared model and optimizer."""
    AcceleratorState._reset_state(reset_partial_state=True)
    accelerator, model = Accelerator(cpu=True), make_model()
    return accelerator, *accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))


@pytest.fixture
def start(tmp_path, request):
    """Return a factory that starts a syncer in a thread."""

    def make(**settings):
        hub = InProcessHub()
        syncer = Syncer(SyncerConfig(num_fragments=2, sync_every=2, **settings), hub, RunDirectory(tmp_path / "run"))
        thread = threading.Thread(target=syncer.run, name="syncer")
        thread.start()
        request.addfinalizer(lambda: thread.join(DEADLINE_SECONDS))
        request.addfinalizer(syncer.stop)
        return hub, thread

    return make


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"learner_id": "0"}, r"learner_id must be int or None, not '0' \(str\)"),
        ({"learner_id": True}, "learner_id must be int or None, not True"),
        ({"syncer": 29600}, "syncer must be str or None, not 29600"),
        ({"syncer": "http://host:29600"}, "is not an address; give host:port"),
        ({"syncer": "host"}, "is not an address; give host:port"),
        ({"join_timeout_seconds": "3"}, r"join_timeout_seconds must be float, not '3' \(str\)"),
        ({"lost_timeout_seconds": -1}, "lost_timeout_seconds=-1 is out of range"),
        ({"token": b"secret"}, "token must be str or None, not bytes"),
    ],
)
def test_invalid_plugin_arguments_are_rejected(given, message):
    with pytest.raises(ConfigError, match=message):
        DiLoCoPlugin(**{"syncer": "host:29600", "learner_id": 0, "token": "secret", **given})


def test_arguments_override_the_environment(monkeypatch):
    for name, value in {"SYNCER": "host:1", "LEARNER_ID": "3", "JOIN_TIMEOUT_SECONDS": "5", "TOKEN": "secret"}.items():
        monkeypatch.setenv(f"HF_DILOCO_{name}", value)
    filled = DiLoCoPlugin()
    assert (filled.syncer, filled.learner_id, filled.join_timeout_seconds) == ("host:1", 3, 5.0)
    assert filled.lost_timeout_seconds == 600.0
    assert DiLoCoPlugin(join_timeout_seconds=60.0).join_timeout_seconds == 60.0, "the default, but given"
    alone = DiLoCoPlugin(syncer=None)
    assert alone.syncer is None
    assert repr(alone).startswith("DiLoCoPlugin(syncer=None, learner_id=3, token_file=None, num_shards=None, join_")
    assert dataclasses.replace(alone, learner_id=4).syncer is None
    assert "join_timeout_seconds: 'float' = 60.0" in str(inspect.signature(DiLoCoPlugin))


def test_token_file_accepts_a_path(tmp_path):
    assert DiLoCoPlugin(token_file=pathlib.Path(tmp_path)).token_file == str(tmp_path)


@pytest.mark.parametrize("given", [{"total_steps": "5000"}, {"sync_every": 2.5}, {"outer_lr": "0.7"}, {"merge": 1}])
def test_settings_of_wrong_type_are_rejected(given):
    with pytest.raises(ConfigError, match=f"{next(iter(given))} must be "):
        SyncerConfig(**given)


@pytest.mark.parametrize(
    ("given", "error", "message"),
    [
        ({"total_steps": "5000"}, TypeError, "total_steps must be an integer.*'5000'"),
        ({"total_steps": 2.5}, TypeError, r"not 2\.5"),
        ({"total_steps": 0}, ConfigError, "total_steps=0 is out of range"),
        ({"save_checkpoint": "dir"}, TypeError, "save_checkpoint must be a function, not 'dir'"),
        ({"plugin": "host:1"}, TypeError, "plugin must be a DiLoCoPlugin, not 'host:1'"),
        ({"plugin": SyncerConfig()}, TypeError, "not a SyncerConfig.*on the syncer"),
        ({"scheduler": [0.1]}, TypeError, "scheduler must be a learning rate scheduler, not a list"),
    ],
)
def test_invalid_loop_arguments_are_rejected(loop, given, error, message):
    with pytest.raises(error, match=message):
        DiLoCo(*loop, **{"plugin": plugin(), **given})


def test_multiple_optimizers_are_rejected(loop):
    accelerator, model, optimizer = loop
    with pytest.raises(TypeError, match=r"one optimizer, not a list.* Create one for all parameters"):
        DiLoCo(accelerator, model, [optimizer, optimizer], plugin=plugin())


def test_swapped_loop_arguments_are_rejected(loop):
    accelerator, model, optimizer = loop
    scheduler = accelerator.prepare(get_scheduler("constant", optimizer.optimizer))
    for wrong, name in [
        ((model, optimizer, accelerator), "accelerator"),
        ((accelerator, optimizer, model), "model"),
        ((accelerator, model, scheduler, optimizer), "optimizer"),
        ((accelerator, model, optimizer, optimizer), "scheduler"),
    ]:
        with pytest.raises(
            TypeError, match=rf"^{name} must be .* in this order: DiLoCo\(accelerator, model, optimizer"
        ):
            DiLoCo(*wrong, plugin=plugin())
    DiLoCo(accelerator, model, optimizer, scheduler, plugin=plugin(), link=object)


def test_unprepared_dataloader_is_rejected(loop):
    accelerator, model, optimizer = loop
    loader = DataLoader(make_data(8), batch_size=2, shuffle=True)
    with pytest.raises(TypeError, match=r"returned by accelerator\.prepare, not a DataLoader"):
        DiLoCo(accelerator, model, optimizer, plugin=plugin(), dataloader=loader, link=object)
    prepared = accelerator.prepare(loader)
    for good in (prepared, skip_first_batches(prepared, 1)):
        DiLoCo(accelerator, model, optimizer, plugin=plugin(), dataloader=good, link=object)


def test_settings_parse_with_hf_argument_parser(monkeypatch):
    """Settings that are missing from the command line still come from the environment."""
    monkeypatch.setenv("HF_DILOCO_DRAIN_SECONDS", "3")
    words = ["--learner_id", "1", "--token", "secret", "--join_timeout_seconds", "60"]
    (own,) = HfArgumentParser(DiLoCoPlugin).parse_args_into_dataclasses(words)
    assert own == DiLoCoPlugin(learner_id=1, token="secret", drain_seconds=3.0)
    (config,) = HfArgumentParser(SyncerConfig).parse_args_into_dataclasses(["--sync_every", "12"])
    assert config == SyncerConfig(sync_every=12)
    assert type("Own", (DiLoCoPlugin,), {})().drain_seconds == 3.0


def test_unsupported_platform_is_rejected(loop, start, monkeypatch):
    hub, _ = start(total_steps=1)
    monkeypatch.setattr(sys, "platform", "darwin")
    with pytest.raises(UnsupportedError, match=r"on Linux only; this is darwin"):
        DiLoCo(*loop, plugin=dataclasses.replace(plugin(0), transport="rpc")).__enter__()
    with pytest.raises(UnsupportedError, match="on Linux only; this is darwin"):
        NetworkSyncerLinks("127.0.0.1", 0, "secret", transport="rpc")
    with DiLoCo(*loop, plugin=plugin(0), link=lambda: hub.connect(0)) as diloco:
        diloco.leave()


def test_invalid_or_duplicate_callback_is_rejected(tmp_path, scripted):
    with pytest.raises(TypeError, match="plugin must be a DiLoCoPlugin, not 'host:1'"):
        DiLoCoCallback("host:1")
    with pytest.raises(ConfigError, match="2 DiLoCoCallbacks"):
        make_trainer(tmp_path, DiLoCoCallback(plugin(0)), DiLoCoCallback(plugin(1)))
    trainer = make_trainer(tmp_path, DiLoCoCallback(plugin(0)))
    trainer.callback_handler.callbacks.append(DiLoCoCallback(plugin(1)))
    with pytest.raises(ConfigError, match="2 DiLoCoCallbacks"):
        trainer.train()
    with pytest.raises(ConfigError, match="2 DiLoCoCallbacks"):
        DiLoCoCallback(plugin(0)).attach(make_trainer(tmp_path, DiLoCoCallback(plugin(0))))
    assert not scripted.instances
    make_trainer(tmp_path, DiLoCoCallback(), DiLoCoCallback(plugin(1)))  # the first one is disabled


def test_optimizer_of_another_model_is_rejected(loop, tmp_path, scripted):
    accelerator, model, _ = loop
    other = torch.optim.SGD(make_model().parameters(), lr=0.1)
    wrong = DiLoCo(accelerator, model, accelerator.prepare(other), plugin=plugin(), total_steps=3, link=object)
    with pytest.raises(ConfigError, match="has none of the model's trainable parameters"):
        wrong.__enter__()
    args = TrainingArguments(str(tmp_path), use_cpu=True, max_steps=2, report_to="none", disable_tqdm=True)
    trainer = Trainer(
        make_model(), args, train_dataset=make_data(8), optimizers=(other, None), callbacks=[DiLoCoCallback(plugin())]
    )
    with pytest.raises(ConfigError, match="has none of the model's trainable parameters"):
        trainer.train()


TWICE = r"already learner 2 of the run at localhost:29600.*one optimizer"


def test_process_cannot_join_twice(loop, tmp_path, scripted):
    def diloco(own=None):
        return DiLoCo(*loop, plugin=own or plugin(), link=object)

    with diloco() as first:
        with pytest.raises(ConfigError, match=TWICE), diloco():
            pass
        with pytest.raises(ConfigError, match=TWICE):
            make_trainer(tmp_path, DiLoCoCallback(plugin(), link=object)).train()
        assert len(scripted.instances) == 1
        for other in (plugin(1), DiLoCoPlugin(syncer="localhost:29700", learner_id=2, token="secret")):
            with diloco(other):
                pass
        first.leave()
        with diloco():
            pass
    with diloco():
        pass
    assert [one.calls[-1] for one in scripted.instances] == ["close"] * 5


class TrainsAnother(TrainerCallback):
    """A callback that calls ``train()`` on a second Trainer at the end of a step."""

    def __init__(self, other):
        self.other = other

    def on_step_end(self, args, state, control, **kwargs):
        self.other.train()


def test_nested_trainer_is_rejected(tmp_path, scripted):
    inner = make_trainer(tmp_path, DiLoCoCallback(plugin(), link=object))
    outer = make_trainer(tmp_path, DiLoCoCallback(plugin(), link=object), TrainsAnother(inner))
    with pytest.raises(ConfigError, match=TWICE):
        outer.train()
    inner.train()  # allowed, because the outer Trainer has failed
    assert [one.calls for one in scripted.instances] == [["join", "close"], ["join", "finish", "close"]]


def test_bf16_model_with_fp32_master_weights_is_accepted(loop, scripted):
    accelerator, _, _ = loop
    model = make_model().to(torch.bfloat16)
    masters = torch.optim.SGD([parameter.detach().float() for parameter in model.parameters()], lr=0.1)
    with DiLoCo(accelerator, model, masters, plugin=plugin(), link=object):
        pass
    assert scripted.instances


def test_step_outside_the_context_raises(loop):
    diloco = DiLoCo(*loop, plugin=plugin(), link=object)
    with pytest.raises(DiLoCoError, match="`with DiLoCo"):
        diloco.step()
    assert DiLoCo(*loop).step()


def test_missing_total_steps_raises(loop, start):
    hub, _ = start()
    with pytest.raises(LearnerRefusedError, match=r"DiLoCo\(\.\.\., total_steps=.*max_steps in.*--total-steps"):
        DiLoCo(*loop, plugin=plugin(0), link=lambda: hub.connect(0)).__enter__()


def test_rejoining_a_finished_run_raises(loop, start, monkeypatch):
    hub, syncer_thread = start(total_steps=1)
    monkeypatch.setattr(joining, "_AFTER_THE_END_SECONDS", 0.5)
    accelerator, model, optimizer = loop
    diloco = DiLoCo(accelerator, model, optimizer, plugin=plugin(0), link=lambda: hub.connect(0))
    with diloco:
        ids = torch.ones(1, 4, dtype=torch.long)
        accelerator.backward(model(input_ids=ids, labels=ids).loss)
        optimizer.step()
        assert not diloco.step()
    syncer_thread.join(DEADLINE_SECONDS)
    assert diloco.holds_global
    with pytest.raises(SyncerUnreachableError, match=r"the run at localhost:29600 has ended.*one run per stage"):
        diloco.__enter__()


def test_malformed_hello_message_is_not_resent():
    class Link:
        """A fake link that connects once and records sent messages."""

        def __init__(self):
            self.sent, self.events = [], queue.SimpleQueue()
            self.events.put(LinkUp(0))

        def open(self):
            pass

        def receive(self, timeout_seconds):
            with contextlib.suppress(queue.Empty):
                return self.events.get(timeout=timeout_seconds)

        def send(self, message, payload=None):
            self.sent.append(message)

        def close(self, *, drain_seconds=0.0):
            pass

    hello = ms.Hello(
        incarnation="a", host="h", shapes=(), constants_digest="", total_steps="5000", num_shards=None,
        library_version="0", global_step=0, held=(),
    )  # fmt: skip
    link = Link()
    exchange = Exchange(0, link, hello, Clock())
    exchange.open()
    try:
        deadline = time.monotonic() + DEADLINE_SECONDS
        while exchange.state.fatal is None and time.monotonic() < deadline:
            exchange.pause(is_idle=True)
        with pytest.raises(MessageError, match=r"Invalid Hello message: Expected `int.*total_steps"):
            exchange.check()
    finally:
        exchange.close()
    assert not link.sent


def test_sigterm_only_affects_active_training():
    """A failed run leaves its SIGTERM handler installed. That handler must only forward signals during later runs."""
    heard = []
    before = signal.signal(signal.SIGTERM, lambda number, frame: heard.append(number))
    raised, active = Preemption(lambda frame: False), Preemption(lambda frame: True)
    try:
        raised.watch()
        active.watch()
        os.kill(os.getpid(), signal.SIGTERM)
        assert active.reason == "SIGTERM"
        assert raised.reason is None
        assert heard == [signal.SIGTERM]
        raised.end()
        active.end()
        os.kill(os.getpid(), signal.SIGTERM)  # the first handler is still installed
        assert heard == [signal.SIGTERM] * 2
    finally:
        raised.end()
        active.end()
        signal.signal(signal.SIGTERM, before)
