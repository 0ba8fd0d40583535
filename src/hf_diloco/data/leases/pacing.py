"""Keeps a slow machine from holding the last examples of a run by epochs, for which the others would have to wait."""

import math
from collections.abc import Sequence

from hf_diloco.core.spans import SpanQueue, Spans
from hf_diloco.data.leases.state import Reader
from hf_diloco.protocol.syncer.membership.members import Member

# A lease is at most half of an equal share of the free examples. A learner whose steps take up to this many times as
# long as those of another trains that in time.
_MAX_HARMLESS_SLOWDOWN = 3
# A slow learner may end this many steps of the fastest after the estimate, which is no more exact than their leases.
_TOLERATED_STEPS = 4
# Shorter times are within the noise of a busy host.
_MIN_SECONDS = 2.0


def steps_in_time(member: Member, others: Sequence[Member], num_steps_left: float) -> float:
    """Return how many steps a slow learner completes before it and the ``others`` have trained the rest.

    ``num_steps_left`` is that rest in the learner's own batches. The result is infinite unless it is known to be slow.
    """
    fastest_seconds = min((other.step_seconds for other in others if other.steps), default=math.inf)
    slowdown = member.step_seconds / fastest_seconds
    # The throughput is known after two steps. The first one says little, because it may include a compilation.
    if slowdown <= _MAX_HARMLESS_SLOWDOWN or not member.throughput.tokens_per_second:
        return math.inf
    share = member.tokens_per_second / sum(one.tokens_per_second for one in (member, *others))
    num_steps = share * num_steps_left + _TOLERATED_STEPS / slowdown
    return math.floor(max(num_steps, _MIN_SECONDS / member.step_seconds))


def surplus(reader: Reader, max_steps: float) -> Spans:
    """Return what a learner holds beyond ``max_steps`` steps, as from a lease before its speed was known.

    The positions stay with the learner until it reports them as returned, because it may be loading them already.
    """
    if max_steps == math.inf or reader.block_size:
        return ()
    held = SpanQueue(reader.held)
    held.take(int(max(max_steps, 1)) * reader.step_size)
    return tuple(held)
