"""Runs the code that reads a learner's auxiliary state, without a syncer."""

from types import SimpleNamespace

from hf_diloco.learner.auxiliary.sender import AuxiliarySender
from hf_diloco.learner.auxiliary.watcher import AuxiliaryWatcher
from hf_diloco.learner.ranks.agreement import OneRank
from hf_diloco.protocol.learner.link_state import LinkState


class WatchedModel:
    """Takes the place of a learner's exchange, and collects the snapshots that it is given."""

    def __init__(self, parameters, ranks=None):
        ranks = ranks or OneRank()
        parameters.auxiliary_digest()
        self.state = SimpleNamespace(link=LinkState())
        self._reads = []
        sender = None if ranks.rank else AuxiliarySender(0, self, parameters, has_summary=False)
        self._watcher = AuxiliaryWatcher(parameters, ranks, sender=sender)

    def set_names_to_reset(self, names):
        self.names_to_reset = names

    def choose_auxiliary(self, sizes):
        return {name for name, size in sizes.items() if size}

    def hold_auxiliary(self, read, is_last=False):
        self._reads.append(read)

    def step(self):
        self._watcher.step(sync_every=4)

    def sent(self):
        """Do the background work, and return the tensors that were read since the last call."""
        values = {}
        while self._reads:
            values.update(self._reads.pop(0)())
        return values

    def steps(self, num_steps):
        for _ in range(num_steps):
            self.step()
        return self.sent()

    def end(self):
        self._watcher.end()
        return self.sent()
