"""Tests that seeded combinations of Accelerate loop shapes either match DDP or stop with exit code 78."""

import math
import random
import threading
from collections import Counter
from functools import partial

import pytest
import torch
from accelerate import Accelerator, DistributedDataParallelKwargs
from accelerate.state import AcceleratorState, GradientState, ThreadLocalSharedDict
from safetensors.torch import load_file
from support.children import DEADLINE_SECONDS
from support.in_process import InProcessHub
from torch import nn
from torch.utils.data import DataLoader
from transformers import get_scheduler
from two_ways import SETTINGS, intended, under_ddp

from hf_diloco import DiLoCoPlugin
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.integrations.loop import attached
from hf_diloco.processes.target import NOT_ATTACHABLE
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.syncer.service import Syncer

pytestmark = [pytest.mark.conformance, pytest.mark.distributed, pytest.mark.long]

BATCH_SIZE, NUM_EPOCHS, PEAK_RATE = 4, 3, 0.01
CHOICES = {
    "size": [192, 206],
    "length": ["given", "given", "inferred", "inferred", "rounded", "given too long", "one cosine cycle"],
    "accumulation": [None, None, "accelerate", "by hand"],
    "breaks": [False, True],
    "resume": [None, None, None, "checkpoint", "scheduler"],
    "loaders": ["one", "one", "evaluation", "evaluation", "peek", "per epoch"],
    "saves": [None, "last batch", "state"],
    "freezes": [False, False, True],
}


def draw(seed):
    rng = random.Random(seed)
    shape = {name: rng.choice(values) for name, values in CHOICES.items()}
    if shape["length"] in ("given too long", "one cosine cycle"):  # these show only in a script that runs all epochs
        shape |= {"resume": None, "breaks": False}
    return shape


SHAPES = [draw(seed) for seed in range(40)]


def passes_until_stop(shape):
    """Return the number of passes within which a shape must be stopped, or None if it must match DDP."""
    is_given = shape["length"].startswith("given")
    if shape["accumulation"] == "by hand" and (not is_given or shape["resume"] == "scheduler"):
        return 1
    if shape["loaders"] == "per epoch":
        return 2
    return NUM_EPOCHS if shape["length"] in ("given too long", "one cosine cycle") else None


class Script:
    """A training script of one shape, which records what it observes."""

    def __init__(self, accelerator, shape):
        self.accelerator, self.shape = accelerator, shape
        self.num_batches = 2 if shape["accumulation"] else 1  # per step
        self.code = None
        self.seen = {"examples": [], "rates": [], "passes": [], "num_passes": 0}
        self.net = nn.Sequential(nn.Embedding(shape["size"], 4), nn.Linear(4, 1))
        optimizer = torch.optim.AdamW(self.net.parameters(), PEAK_RATE)
        loader = self.make_loader()
        num_steps = NUM_EPOCHS * math.ceil(len(loader) / self.num_batches)
        if shape["length"] == "rounded":
            num_steps = NUM_EPOCHS * shape["size"] // (BATCH_SIZE * self.num_batches)
        scheduler = get_scheduler("linear", optimizer, 0, num_steps)
        if shape["length"] == "one cosine cycle":
            scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, num_steps // NUM_EPOCHS)
        self.model, self.optimizer, self.loader, self.scheduler, self.held_out = accelerator.prepare(
            self.net, optimizer, loader, scheduler, DataLoader(range(16), BATCH_SIZE)
        )

    def make_loader(self):
        return DataLoader(range(self.shape["size"]), BATCH_SIZE, shuffle=True)

    def run(self, out, checkpoint):
        shape, accelerator = self.shape, self.accelerator
        first_epoch = int(bool(checkpoint and shape["resume"]))
        if first_epoch and shape["resume"] == "checkpoint":
            accelerator.load_state(checkpoint)
        elif first_epoch:
            self.optimizer.load_state_dict(torch.load(checkpoint / "optimizer.bin"))
            self.scheduler.load_state_dict(torch.load(checkpoint / "scheduler.bin"))
        if shape["loaders"] == "peek" and not shape["freezes"]:
            next(iter(self.loader))
        self.steps_left = (NUM_EPOCHS - first_epoch) * math.ceil(len(self.loader) / self.num_batches)
        for epoch in range(first_epoch, NUM_EPOCHS if checkpoint else 1):
            self.seen["num_passes"] += 1
            self.net[0].requires_grad_(epoch > 0 or not shape["freezes"])
            if shape["loaders"] == "per epoch" and epoch > first_epoch:
                self.loader = accelerator.prepare(self.make_loader())
            self.train_one_pass(out)
            if shape["loaders"] == "evaluation":
                with torch.no_grad():
                    assert len(accelerator.gather(torch.cat([self.net(batch) for batch in self.held_out]))) == 16
            if shape["saves"] == "state" or not checkpoint:
                accelerator.save_state(out / f"epoch_{epoch}")
        accelerator.wait_for_everyone()
        accelerator.save_model(self.model, out)

    def train_one_pass(self, out):
        accelerator, count, was_last = self.accelerator, 0, False
        for batch in self.loader:
            count += 1
            was_last = count == len(self.loader)
            loop = attached.loop_of(accelerator)
            is_in_run = loop is None or loop.training.is_open  # later steps do not change the model
            rate = self.optimizer.param_groups[0]["lr"] / PEAK_RATE
            with accelerator.accumulate(self.model):
                loss = self.model(batch).square().mean()
                if is_in_run and loss.requires_grad:  # It does not in an empty step.
                    self.seen["examples"] += batch.tolist()
                    self.seen["rates"].append(rate)
                accelerator.backward(loss)
                if self.shape["accumulation"] != "by hand" or count % 2 == 0 or was_last:
                    self.optimizer.step()
                    self.scheduler.step()
                    self.optimizer.zero_grad()
                    self.steps_left -= accelerator.sync_gradients
            if was_last and self.shape["saves"] == "last batch":
                accelerator.save(self.net.state_dict(), out / "last.pt")
            if self.shape["breaks"] and not self.steps_left:
                return
        if count:
            self.seen["passes"].append([count, len(self.loader), was_last])


def make_accelerator(shape):
    handlers = [DistributedDataParallelKwargs(find_unused_parameters=shape["freezes"])]
    steps = 2 if shape["accumulation"] == "accelerate" else 1
    return Accelerator(cpu=True, gradient_accumulation_steps=steps, kwargs_handlers=handlers)


def all_shapes(worker):
    """Run each shape as a DDP rank, after one epoch that writes the checkpoint from which it may resume."""
    records = []
    for seed, shape in enumerate(SHAPES):
        out = worker.path / str(seed)
        out.mkdir(exist_ok=True)
        if shape["resume"]:
            Script(make_accelerator(shape), shape).run(out, None)
        script = Script(make_accelerator(shape), shape)
        if passes_until_stop(shape) is None:
            (out / "again").mkdir(exist_ok=True)
            script.run(out / "again", out / "epoch_0")
        records.append(script.seen)
    return records


@pytest.fixture(scope="module")
def ddp(tmp_path_factory):
    path = tmp_path_factory.mktemp("shapes")
    return path / "ddp", list(zip(*under_ddp(path, all_shapes), strict=True))


@pytest.fixture
def learners(tmp_path, monkeypatch, seed, no_spare_data):
    """Return a function that runs a shape on two learners in threads, and returns the syncer and their scripts."""
    monkeypatch.setattr(GradientState, "_shared_state", ThreadLocalSharedDict())
    AcceleratorState._reset_state(reset_partial_state=True)
    hub, lock = InProcessHub(), threading.Lock()
    # With a quorum of 2 no update is late. A learner that is stopped must not be waited for.
    waits = {"link_timeout_seconds": 0.5, "finish_wait_seconds": 1} if passes_until_stop(SHAPES[seed]) else {}
    config = SyncerConfig(**SETTINGS, **waits, min_quorum=2)
    syncer = Syncer(config, hub, RunDirectory(tmp_path / "run"))
    scripts = {}

    def work(learner_id, shape, checkpoint):
        num_epochs = {"given": NUM_EPOCHS, "given too long": NUM_EPOCHS + 1}.get(shape["length"])
        plugin = DiLoCoPlugin(syncer=f"shapes-{id(hub)}:1", learner_id=learner_id, num_epochs=num_epochs)
        with lock:
            torch.manual_seed(0)
            accelerator = make_accelerator(shape)
            loop = attached.attach(accelerator, plugin, link=partial(hub.connect, learner_id))
            script = scripts[learner_id] = Script(accelerator, shape)
        try:
            script.run(tmp_path, checkpoint)
            loop.leave(permanently=True)
            script.code = 0
        except SystemExit as error:
            script.code = error.code
        finally:
            loop.detach()

    def run(shape, checkpoint):
        threads = [threading.Thread(target=work, args=(index, shape, checkpoint), daemon=True) for index in (0, 1)]
        for thread in (server, *threads):
            thread.start()
        for thread in threads:
            thread.join(DEADLINE_SECONDS)
        if not any(script.code for script in scripts.values()):
            server.join(DEADLINE_SECONDS)
        return syncer, list(scripts.values())

    server = threading.Thread(target=syncer.run, daemon=True)
    yield run
    syncer.stop()
    server.join(DEADLINE_SECONDS)
    AcceleratorState._reset_state(reset_partial_state=True)


@pytest.mark.parametrize("seed", range(len(SHAPES)))
def test_loop_matches_ddp_or_stops(ddp, learners, tmp_path, seed):
    shape, ranks = SHAPES[seed], ddp[1][seed]
    syncer, scripts = learners(shape, ddp[0] / str(seed) / "epoch_0")
    if num_passes := passes_until_stop(shape):
        stopped = [script for script in scripts if script.code == NOT_ATTACHABLE]
        assert stopped, shape
        assert all(script.seen["num_passes"] <= num_passes for script in stopped), shape
        return
    assert [script.code for script in scripts] == [0, 0], shape
    found = Counter(number for script in scripts for number in script.seen["examples"])
    expected = Counter([*range(shape["size"])] * ranks[0]["num_passes"])
    num_padded = 2 * BATCH_SIZE * NUM_EPOCHS
    assert expected <= Counter(ranks[0]["examples"] + ranks[1]["examples"]), shape
    assert len(ranks[0]["examples"] + ranks[1]["examples"]) < expected.total() + num_padded
    assert found == expected, shape
    assert syncer.status()["coverage"][0]["num_repeated"] == 0, shape
    rates = [rate for script in scripts for rate in script.seen["rates"]]
    assert max(rates) == pytest.approx(max(ranks[0]["rates"]), abs=0.05), shape
    assert min(rates) < 0.15, shape
    for script in scripts:
        assert script.seen["rates"][2:] == sorted(script.seen["rates"][2:], reverse=True), shape
        intended("Loop counters")
        passes = script.seen["passes"]
        assert all(count == length and was_last for count, length, was_last in passes), shape
        torch.testing.assert_close(dict(script.net.named_parameters()), dict(syncer.model()[0]), rtol=0, atol=0)
    torch.testing.assert_close(load_file(tmp_path / "model.safetensors"), dict(syncer.model()[0]), rtol=0, atol=0)
    assert (tmp_path / "last.pt").exists() == (shape["saves"] == "last batch")
