"""Reports a sample of the examples that a learner trains on. See :mod:`hf_diloco.data.overlap`."""

from collections.abc import Callable, Mapping
from typing import Any

import torch.distributed as dist
from torch import nn

from hf_diloco.data.overlap.digests import ExampleDigests
from hf_diloco.data.overlap.sample import SAMPLE_SIZE, digest_limit
from hf_diloco.protocol import messages as ms

_REPORT_EVERY = 8  # steps


class OverlapReporter:
    """Collects the digests of all ranks on rank 0, and sends those that belong in the syncer's sample.

    All ranks must call :meth:`step` and :meth:`finish` together.

    Args:
        model: The module whose ``forward`` method receives the batches.
        send: On rank 0, a function that queues a report and returns False if the syncer is unreachable.
        group: A gloo group of the learner's ranks, or None for a single-process learner.
        own_epoch: A function that returns the script's epoch, which counts unless ``leased_epoch`` is set.

    Attributes:
        leased_epoch: The epoch of the latest batch that the syncer assigned.
        is_verified: See ``TrainedExamples``.
    """

    def __init__(
        self,
        model: nn.Module,
        send: Callable[[ms.TrainedExamples], bool] | None,
        group: dist.ProcessGroup | None = None,
        own_epoch: Callable[[], int] = lambda: 0,
    ) -> None:
        self.leased_epoch: int | None = None
        self.is_verified = False
        self._digests = ExampleDigests(model)
        self._send = send
        self._group = group
        self._own_epoch = own_epoch
        self._num_steps = 0
        self._num_examples = 0  # of all ranks
        self._recent: list[int] = []  # of this rank, since the last report
        self._unsent: list[int] = []

    def observe(self, inputs: Mapping[str, Any]) -> None:
        """Record the inputs of a forward pass."""
        self._digests.add(inputs, self._own_epoch() if self.leased_epoch is None else self.leased_epoch)

    def step(self) -> None:
        """Mark the end of an optimizer step, and send a report if one is due."""
        self._recent += self._digests.take()
        self._num_steps += 1
        if self._num_steps % _REPORT_EVERY == 0:
            self._report()

    def finish(self) -> None:
        """Report the remaining examples after the last step."""
        self._recent += self._digests.take(wait=True)
        self._report()

    def close(self) -> None:
        """Release the process group and the connection."""
        self._group = self._send = None

    def _report(self) -> None:
        ranks = [self._recent]
        if self._group is not None:
            ranks *= self._group.size()
            dist.gather_object(self._recent, ranks if self._send else None, dst=0, group=self._group)
        self._recent = []
        if self._send is None:
            return
        self._num_examples += sum(map(len, ranks))
        limit = digest_limit(self._num_examples)
        self._unsent = [digest for digests in (self._unsent, *ranks) for digest in digests if digest < limit]
        del self._unsent[2 * SAMPLE_SIZE :]  # only countless copies of one example can exceed this
        report = ms.TrainedExamples(digests=tuple(self._unsent), limit=limit, is_verified=self.is_verified)
        if report.digests and self._send(report):
            self._unsent = []
