"""Tests for the heartbeat's background thread."""

import threading
import weakref

import pytest
from support.children import wait_until

from hf_diloco.processes import lifecycle
from hf_diloco.processes.heartbeat import Heartbeat

pytestmark = pytest.mark.fast


class Learner:
    def report_alive(self):
        pass


def test_stop_releases_the_learner_in_the_calling_thread():
    learner, heartbeat, freed_by = Learner(), Heartbeat(), []
    weakref.finalize(learner, lambda: freed_by.append(threading.current_thread()))
    heartbeat.start(0, learner.report_alive)
    del learner
    heartbeat.stop()
    assert freed_by == [threading.current_thread()]


def test_heartbeat_of_another_process_is_passed_on(tmp_path, monkeypatch):
    events = tmp_path / "events"
    events.touch()
    monkeypatch.setenv(lifecycle.VARIABLE, str(events))
    heartbeat, has_reported = Heartbeat(), threading.Event()
    starter = threading.Thread(target=heartbeat.start, args=(0.1, has_reported.set))  # so that no thread is probed
    starter.start()
    starter.join()
    wait_until(lambda: lifecycle.beat(str(events)) or has_reported.is_set(), "the report to the syncer")
    heartbeat.stop()
