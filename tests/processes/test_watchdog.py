"""Tests that a guard kills a learner that hangs, and none that is only slow."""

import os
import sys
from unittest.mock import Mock

import pytest
from support.children import wait_until

from hf_diloco.launcher.worker import Worker
from hf_diloco.processes import lifecycle, watchdog
from hf_diloco.processes.activity import StallTimer, Usage
from hf_diloco.processes.child import Child
from hf_diloco.protocol.syncer.membership.hangs import HUNG_SECONDS

SCRIPT = """
import ctypes, os, signal, subprocess, sys, time
from hf_diloco.processes.heartbeat import Heartbeat

def spin():
    libc, lock = ctypes.CDLL(None), ctypes.c_int()
    libc.pthread_spin_init(ctypes.byref(lock), 0)
    for _ in range(2):
        libc.pthread_spin_lock(ctypes.byref(lock))

def user_code():
    until = time.monotonic() + {seconds}
    while time.monotonic() < until:
        {statement}

heartbeat = Heartbeat()
heartbeat.start({timeout}, lambda: None)
user_code()
"""
HANGS = {
    "blocked": "time.sleep(1e6)",
    "polling": "time.sleep(0.05)",
    "spinning like a wait for a GPU": "spin()",
    "holding the GIL": "ctypes.PyDLL(None).sleep(10**6)",
}
WORK = {
    "computing": "pass",
    "waiting for a compiler": "subprocess.run(['timeout', '6', 'sh', '-c', 'while :; do :; done'])",
    "saving": "time.sleep(0.05); open(os.devnull, 'wb').write(bytes(100_000))",
    "evaluating": "time.sleep(0.05); heartbeat.beat()",
    "after training": "heartbeat.stop(); time.sleep(0.05)",
}


@pytest.fixture
def start(tmp_path):
    children = []

    def start(name, statement, *, seconds, timeout):
        command = [sys.executable, "-c", SCRIPT.format(statement=statement, seconds=seconds, timeout=timeout)]
        children.append(Child(name, command, tmp_path / name, os.environ, grace_seconds=0))
        return children[-1]

    yield start
    for child in children:
        child.stop()
        assert child.wait(60)


@pytest.mark.distributed
def test_hung_learner_is_restarted_with_its_stacks_in_the_log(start):
    for child in [start(name, statement, seconds=1e6, timeout=0.5) for name, statement in HANGS.items()]:
        message = wait_until(Worker(child, max_restarts=1).check, child.name)
        assert message.splitlines() == [
            f"{child.name} hung and was killed. Its stacks are in {child.log}",
            f"{child.name} is restarting.",
        ]
        assert "in user_code" in child.log.read_text().partition("HF_DILOCO_HANG_TIMEOUT_SECONDS")[2]


@pytest.mark.distributed
@pytest.mark.long
@pytest.mark.alone
def test_slow_learner_is_not_killed(start):
    children = [start(name, statement, seconds=6, timeout=3) for name, statement in WORK.items()]
    for child in [*children, start("without a timeout", "time.sleep(6)", seconds=6, timeout=0)]:
        assert child.wait(60)
        assert child.poll() == 0, child.tail()


@pytest.mark.fast
@pytest.mark.parametrize(
    ("cpu_shares", "bytes_per_second", "expires_at"),
    [([0.01] * 32, 5000, 600), ([0.01] * 31 + [0.5], 0, 4200), ([0], 10**7, 4200)],
    ids=["idle workers", "one busy worker", "saving"],
)
def test_timer_expires_one_timeout_after_an_hour_of_work(cpu_shares, bytes_per_second, expires_at):
    def measure():
        seconds = min(now, 3600)
        return Usage({pid: share * seconds for pid, share in enumerate(cpu_shares)}, bytes_per_second * seconds)

    now = 0
    timer = StallTimer(600, measure)
    while not timer.has_expired(now):
        now += 1
    assert now == pytest.approx(expires_at, abs=30)


@pytest.mark.fast
def test_suspension_of_the_whole_job_is_no_stall():
    timer = StallTimer(600, Usage)
    assert not any(map(timer.has_expired, [0, *range(86_400, 86_900)]))


@pytest.mark.fast
def test_timeout_grows_with_the_pauses_of_a_learner(monkeypatch):
    last_beat = Mock(return_value=1)
    monkeypatch.setattr(lifecycle, "last_beat", last_beat)
    monkeypatch.setattr(lifecycle, "read", lambda _: [lifecycle.Event(lifecycle.EventKind.WATCHED, 7, "600")])
    monkeypatch.setattr(watchdog, "tree", Mock(descendants=lambda: {7}))
    monkeypatch.setattr(watchdog, "usage_of", Mock(return_value=Usage()))
    finds_hang = watchdog.Watchdog("").finds_hang
    assert not any(map(finds_hang, range(501)))
    last_beat.return_value = 2
    assert next(filter(finds_hang, range(501, 5000))) == 500 + 3 * 500


@pytest.mark.fast
@pytest.mark.parametrize("timeout", ["0", "600", "86400"])
@pytest.mark.parametrize(("cpu_share", "is_announced"), [(0.01, False), (0.1, True)])
def test_busy_worker_is_announced_before_the_syncer_suspects_a_hang(monkeypatch, timeout, cpu_share, is_announced):
    beats = [0]
    monkeypatch.setattr(lifecycle, "beat", lambda _: beats.append(now))
    monkeypatch.setattr(lifecycle, "last_beat", lambda _: len(beats))
    monkeypatch.setattr(lifecycle, "read", lambda _: [lifecycle.Event(lifecycle.EventKind.WATCHED, 7, timeout)])
    monkeypatch.setattr(watchdog, "tree", Mock(descendants=lambda: {7, 8}))
    monkeypatch.setattr(watchdog, "usage_of", lambda *_, **__: Usage({7: 0, 8: cpu_share * now}))
    finds_hang = watchdog.Watchdog("").finds_hang
    silences = []
    for now in range(3600):
        finds_hang(now)
        silences.append(now - beats[-1])
    assert (max(silences) < HUNG_SECONDS) == is_announced
