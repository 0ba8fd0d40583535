"""Tests that a learner which leaves sends its large state for as long as it can, and that its goodbye arrives."""

import pytest
import torch
from in_process_world import World, make_model
from support.children import DEADLINE_SECONDS, wait_until

from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.learner import last_upload
from hf_diloco.storage.stop_request import StopRequest

pytestmark = pytest.mark.fast

NAMES = ["ema0", "ema1", "ema2", "ema3"]


class SlowUplink:
    """Holds back all payloads from the first large part on, until `carry_one` is called."""

    def __init__(self, link):
        self.queue = []
        self.on_poll = lambda: False  # The waiting learner calls this to ask whether it has received a signal.
        self._send = link.send
        link.send = self.send
        link.queued_bytes = lambda: sum(payload.numel() for _, payload in self.queue)

    def send(self, message, payload=None):
        is_large = isinstance(message, ms.AuxiliaryUpdate) and message.is_large
        if is_large or (self.queue and payload is not None):
            self.queue.append((message, payload))
        else:
            self._send(message, payload)

    def carry_one(self):
        if self.queue:
            self._send(*self.queue.pop(0))


@pytest.fixture
def trained(tmp_path, monkeypatch):
    """Return a run, its learner with four changed tensors that are oversized, and that learner's uplink."""
    monkeypatch.setattr("hf_diloco.core.auxiliary.MAX_FOLLOWED_BYTES", 0)
    monkeypatch.setattr(last_upload, "_PART_BYTES", 1)
    world, model = World(tmp_path, num_fragments=2, sync_every=4), make_model()
    for name in NAMES:
        model.register_buffer(name, torch.zeros(3))
    learner = world.learner(0, model=model, steps=1000)
    uplink = SlowUplink(learner._exchange._link)
    learner.join(interrupted=lambda: uplink.on_poll())
    for name in NAMES:
        model.get_buffer(name).fill_(1)
    learner.step(tokens=1)
    return world, learner, uplink


def current_names(world):
    world.join()
    return [name for name in NAMES if world.syncer.model()[1][name].all()]


@pytest.mark.parametrize("ending", ["early stop", "stop", "early stop with a broken connection"])
def test_large_state_is_sent_for_longer_than_a_goodbye_may_take(trained, monkeypatch, ending):
    world, learner, uplink = trained
    is_stopped, breaks = ending == "stop", ["the link breaks"] * ("broken" in ending)
    if not breaks:
        learner._departure.stall_seconds = 0
        monkeypatch.setattr("hf_diloco.protocol.learner.departure.PREEMPTED_GOODBYE_SECONDS", 0)
    if is_stopped:
        StopRequest(world.directory.path).write(1800)
        wait_until(lambda: learner.is_suspended, "the stop")

    def carry():
        if breaks and uplink.queue:
            uplink.queue.clear()
            world.hub.drop(0, breaks.pop())
        uplink.carry_one()
        return False

    uplink.on_poll = carry
    assert not learner.drain(ending, DEADLINE_SECONDS), "the checkpoint must precede a long upload"
    learner.leave(ending, permanently=not is_stopped, preempted=is_stopped, is_early_stop=not is_stopped)
    assert current_names(world) == NAMES
    assert world.syncer.status()["outdated_tensors"] == {}


def test_goodbye_overtakes_the_state_after_a_signal_and_the_run_names_the_rest(trained):
    world, learner, uplink = trained
    learner.drain("enough", DEADLINE_SECONDS)

    def signal_after_one_part():
        if uplink.queue:
            uplink.carry_one()
            uplink.on_poll = lambda: True
        return False

    uplink.on_poll = signal_after_one_part
    learner.leave("enough", is_early_stop=True)
    assert current_names(world) == NAMES[:1]
    assert [line["reason"] for line in world.tape("leave")] == ["enough"]
    assert world.syncer.status()["outdated_tensors"] == dict.fromkeys(NAMES[1:], 0)
    expected = "out of date (ema1, ema2, ema3): the saved model has their initial values"
    assert any(expected in line["text"] for line in world.tape("warning"))
