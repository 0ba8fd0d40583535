"""The queue of link events."""

import signal
import threading
import time

import pytest

from hf_diloco.links.inbox import Inbox

pytestmark = pytest.mark.fast


def test_signal_at_the_timeout_does_not_hang():
    """Only the signal can wake a syncer that has no learners."""
    before = signal.signal(signal.SIGUSR1, lambda *_: time.sleep(0.2))
    main = threading.main_thread().ident
    sender = threading.Timer(0.1, lambda: signal.pthread_kill(main, signal.SIGUSR1))
    sender.start()
    try:
        assert Inbox().get(0.2) is None
    finally:
        sender.join()
        signal.signal(signal.SIGUSR1, before)
