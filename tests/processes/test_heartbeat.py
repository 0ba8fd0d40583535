"""Tests that the heartbeat's daemon thread is not the one that frees the learner."""

import threading
import weakref

import pytest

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
