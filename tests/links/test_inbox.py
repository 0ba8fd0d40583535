"""Tests for the link event queue."""

import signal
import threading
import time

import pytest

from hf_diloco.links.inbox import Inbox

pytestmark = pytest.mark.fast


def test_signal_coinciding_with_timeout_does_not_hang():
    """A signal handler that runs past the timeout must not make `get` block forever."""
    before = signal.signal(signal.SIGUSR1, lambda *_: time.sleep(0.2))
    main = threading.main_thread().ident
    sender = threading.Timer(0.1, lambda: signal.pthread_kill(main, signal.SIGUSR1))
    sender.start()
    try:
        assert Inbox().get(0.2) is None
    finally:
        sender.join()
        signal.signal(signal.SIGUSR1, before)
