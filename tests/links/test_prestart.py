"""Tests for helper processes that start before their link is opened."""

import os
import subprocess
import sys

import psutil
import pytest

from hf_diloco import DiLoCoCallback, DiLoCoPlugin
from hf_diloco.links.host import helper
from hf_diloco.links.host.loop import Loop
from hf_diloco.links.prestart import prestart_link
from hf_diloco.links.torch_rpc import CLIENT_ROLE, FORK_SERVER

pytestmark = pytest.mark.distributed


@pytest.fixture(autouse=True)
def clean(monkeypatch):
    monkeypatch.delenv("HF_DILOCO_TRANSPORT", raising=False)
    helper.end_unused()
    yield
    helper.end_unused()


def pid_of_next_helper():
    loop = Loop()
    loop.start("test")
    used = helper.Helper(loop, FORK_SERVER, [CLIENT_ROLE], lambda _message: None, lambda _reason: None)
    used.kill()
    used.end()
    loop.stop()
    used.channel.close()
    return used._process.pid


def test_link_uses_the_process_that_was_started_first():
    prestart_link()
    pid = helper.ahead[FORK_SERVER][0].pid
    prestart_link()
    assert pid_of_next_helper() == pid


@pytest.mark.parametrize(("name", "value"), [("PROXY", "socks5://127.0.0.1:1"), ("LOG_LEVEL", "CRITICAL")])
def test_process_is_replaced_if_the_script_changes_its_settings(monkeypatch, name, value):
    prestart_link()
    process, _ = helper.ahead[FORK_SERVER]
    monkeypatch.setenv(f"HF_DILOCO_{name}", value)
    assert pid_of_next_helper() != process.pid
    assert process.poll() is not None


def test_unused_process_ends_with_its_parent():
    script = f"""
from hf_diloco.links.host import helper
helper.start_ahead({FORK_SERVER!r}, [{CLIENT_ROLE!r}])
print(helper.ahead[{FORK_SERVER!r}][0].pid)
"""
    assert not psutil.pid_exists(int(subprocess.check_output([sys.executable, "-c", script])))


def test_direct_transport_starts_no_process(monkeypatch):
    monkeypatch.setenv("HF_DILOCO_TRANSPORT", "direct")
    prestart_link()
    assert not helper.ahead


@pytest.mark.parametrize(
    ("syncer", "transport", "rank", "starts"),
    [
        ("127.0.0.1:1", "auto", 0, True),
        ("127.0.0.1:1", "auto", 1, False),
        ("127.0.0.1:1", "direct", 0, False),
        (None, "auto", 0, False),
    ],
)
def test_callback_starts_the_process_only_where_it_will_be_used(monkeypatch, syncer, transport, rank, starts):
    monkeypatch.setenv("RANK", str(rank))
    monkeypatch.setenv("HF_DILOCO_TOKEN", "ab" * 32)
    DiLoCoCallback(DiLoCoPlugin(syncer=syncer, learner_id=0, transport=transport))
    assert bool(helper.ahead) == starts


def test_further_mpi_rank_starts_no_process(monkeypatch):
    monkeypatch.delenv("RANK", raising=False)
    monkeypatch.setenv("OMPI_COMM_WORLD_RANK", "1")
    DiLoCoCallback(DiLoCoPlugin(syncer="127.0.0.1:1", learner_id=0))
    assert not helper.ahead


def test_spawned_worker_that_imports_the_script_starts_no_process(tmp_path):
    script = tmp_path / "script.py"
    script.write_text("""
import multiprocessing
from hf_diloco.links import prestart

prestart.helper.start_ahead = lambda *_: print("started", flush=True)
print(__name__, flush=True)
prestart.prestart_link()
if __name__ == "__main__":
    multiprocessing.get_context("spawn").Process().start()
""")
    output = subprocess.check_output([sys.executable, script], text=True)
    assert output.split() == ["__main__", "started", "__mp_main__"]


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_forked_child_leaves_the_process_to_its_parent():
    prestart_link()
    if not (pid := os.fork()):
        os._exit(len(helper.ahead))
    assert os.waitpid(pid, 0)[1] == 0
    assert helper.ahead[FORK_SERVER][0].poll() is None
