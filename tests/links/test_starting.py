"""Tests that learners wait for a syncer that is loading its run, and only while it makes progress."""

import contextlib
import socket
import struct
import threading
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from support.children import wait_until

from hf_diloco import DiLoCoPlugin
from hf_diloco.errors import MessageError, SyncerUnreachableError
from hf_diloco.launcher import join
from hf_diloco.learner.leader import Leader
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.links.port import handshake, starting, syncer_wait
from hf_diloco.links.port.inquiry import ask
from hf_diloco.links.port.token import make_certificate, read_token, write_token

pytestmark = pytest.mark.distributed

TOKEN = "ab" * 32


@pytest.fixture
def syncer(monkeypatch):
    """Yield a syncer that is starting, and that makes progress until its event `is_stuck` is set."""
    is_stuck = threading.Event()
    listener = socket.create_server(("127.0.0.1", 0))
    host, port = listener.getsockname()
    monkeypatch.setattr(handshake, "listen", lambda *_: listener)
    monkeypatch.setattr(starting, "_DELAY_SECONDS", 0)
    monkeypatch.setattr(starting, "_POLL_SECONDS", 0.01)
    monkeypatch.setattr(starting, "start_timer", lambda _: Mock(has_expired=lambda _: is_stuck.is_set()))
    with contextlib.closing(starting.StartingPort(host, port, TOKEN, None)):
        assert ask(host, port, read_token(TOKEN), 60).status == {}
        yield SimpleNamespace(address=f"{host}:{port}", is_stuck=is_stuck, listener=listener)
    assert listener.fileno() == -1


@pytest.mark.parametrize("transport", ["direct", pytest.param("auto", marks=pytest.mark.long)])
def test_each_answer_restarts_the_timeouts_of_a_learner(syncer, transport):
    plugin = DiLoCoPlugin(syncer=syncer.address, learner_id=0, token=TOKEN, transport=transport)
    with contextlib.closing(Leader(ModelParameters(torch.nn.Linear(2, 2)), plugin, total_steps=1)) as learner:
        exchange = learner._exchange
        exchange.open()
        first = wait_until(lambda: exchange.state.link.down_since, "the first answer")
        wait_until(lambda: exchange.state.link.down_since > first, "the second answer")
        assert exchange.last_error() == "the syncer is still loading its run"
        assert exchange.state.fatal is None


def test_join_times_out_only_after_the_syncer_is_stuck(syncer, monkeypatch, tmp_path):
    now = 0

    def sleep(_):
        nonlocal now
        now += 20
        if now == 1000:
            syncer.is_stuck.set()
            wait_until(lambda: syncer.listener.fileno() == -1, "the port to close")

    monkeypatch.setattr(syncer_wait, "time", SimpleNamespace(monotonic=lambda: now, sleep=sleep))
    plugin = DiLoCoPlugin(syncer=syncer.address, learner_id=0, token=TOKEN)
    learner = join.JoinedLearner(plugin, Mock(), [], learner_id=0, state_dir=tmp_path, max_restarts=0, grace_seconds=1)
    with pytest.raises(SyncerUnreachableError, match="within 60 s"):
        learner.run(Mock(), print)
    assert 1000 < now <= 1060


def join_with_tls(address, state_dir):
    plugin = DiLoCoPlugin(syncer=address, learner_id=0, token=write_token(TOKEN, make_certificate()))
    learner = join.JoinedLearner(plugin, Mock(), [], learner_id=0, state_dir=state_dir, max_restarts=0, grace_seconds=1)
    learner.run(Mock(), print)


@pytest.mark.parametrize("resets", [False, True])
def test_join_waits_while_nothing_listens_behind_a_tunnel(monkeypatch, tmp_path, resets):
    def close_connections():
        for _ in range(4):
            with entrance.accept()[0] as sock:
                sock.recv(1 << 14)
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))

    sleep = Mock()
    monkeypatch.setattr(syncer_wait, "time", SimpleNamespace(monotonic=lambda: 20 * sleep.call_count, sleep=sleep))
    with socket.create_server(("127.0.0.1", 0)) as entrance:
        tunnel = threading.Thread(target=close_connections, daemon=True)
        tunnel.start()
        with pytest.raises(SyncerUnreachableError, match=r"within 60 s.*Behind a tunnel"):
            join_with_tls(f"127.0.0.1:{entrance.getsockname()[1]}", tmp_path)
        tunnel.join()


def test_join_does_not_wait_for_a_syncer_without_tls(syncer, tmp_path):
    with pytest.raises(MessageError, match="--no-tls"):
        join_with_tls(syncer.address, tmp_path)
