"""The steps of a *site*: a learner that counts the epochs of undistributed data which no other learner has.

Other learners follow the global step, and leave out the steps by which they are slower. No one would train that part of
a site's data, so a site takes all steps of its script, at the rates of its own schedule, and the run waits for it.
"""

from typing import NamedTuple

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.length import RunLength, Unit
from hf_diloco.protocol.messages import Hello


class SiteSteps(NamedTuple):
    """What a run expects of a site.

    Attributes:
        num_planned: The steps of its epochs.
        num_skipped: Those that its learner id does not take, because they precede its checkpoint or it had no process.
    """

    num_planned: int
    num_skipped: int = 0


def is_site(hello: Hello, length: RunLength, config: SyncerConfig) -> bool:
    """Return whether a learner is a site. A run that discards steps by design cannot promise to merge all of them."""
    counts_own_epochs = hello.steps_from_epochs and bool(hello.total_steps) and length.unit is Unit.STEPS
    is_unique = hello.has_own_data and hello.num_shards is None  # A partition is a sample of what the others read.
    return counts_own_epochs and is_unique and config.on_arrival == "carry"
