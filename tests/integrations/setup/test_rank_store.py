"""Tests that rank 0 can pass a text to the other ranks before they have a process group."""

import socket

import pytest
from support.children import wait_until
from torch.distributed import TCPStore

from hf_diloco.integrations.shared.setup import rank_store
from hf_diloco.integrations.shared.setup.rank_store import RankStore

pytestmark = pytest.mark.distributed


def test_text_arrives_whether_the_store_opens_before_or_after_it(monkeypatch):
    monkeypatch.setattr(rank_store, "_RETRY_SECONDS", 0.01)
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        host, port = reserved.getsockname()
        monkeypatch.setenv("MASTER_ADDR", host)
        monkeypatch.setenv("MASTER_PORT", str(port))
        assert RankStore.find() is None, "a single rank has nobody to tell"
        monkeypatch.setenv("WORLD_SIZE", "2")
        store = RankStore.find()
        store.publish("early", "text")
        assert store.read("early") is None
        server = TCPStore(host, port, is_master=True, wait_for_workers=False, master_listen_fd=reserved.detach())

    assert wait_until(lambda: store.read("early"), "the text") == "text"
    assert store.read("late") is None
    store.publish("late", "")
    assert store.read("late") == ""
    assert server.num_keys() == 2, "the clients must not count as ranks that have arrived"
