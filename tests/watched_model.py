"""Runs the code that sends a learner's changing buffers and frozen parameters, without a syncer."""

from types import SimpleNamespace

from hf_diloco.core.packing import unpack_tensors
from hf_diloco.learner.agreement import OneRank
from hf_diloco.learner.changing_state import StateSender, StateWatcher
from hf_diloco.protocol.learner.state import LinkState


class WatchedModel:
    """Takes the place of a learner's exchange, and collects what it is given to send."""

    def __init__(self, parameters, ranks=None):
        ranks = ranks or OneRank()
        parameters.constants_digest()
        self.progress = SimpleNamespace(link=LinkState(is_up=True))
        self.bytes_sent = 0
        self._work, self._sent = [], {}
        self._sender = None if ranks.rank else StateSender(0, self, parameters)
        self._watcher = StateWatcher(parameters, ranks, self._sender)

    def do_later(self, work):
        self._work.append(work)

    def send(self, message, payload):
        self._sent.update(unpack_tensors(payload))

    def step(self):
        self.bytes_sent += 1 << 20
        self._watcher.step(sync_every=4)

    def sent(self):
        """Do the background work, and return the tensors that were sent since the last call."""
        while self._work:
            self._work.pop(0)()
        sent, self._sent = self._sent, {}
        return sent

    def steps(self, num_steps):
        for _ in range(num_steps):
            self.step()
        return self.sent()

    def end(self):
        self._watcher.end()
        if self._sender is not None:
            self._sender.send_last(has_finished=True)
        return self.sent()
