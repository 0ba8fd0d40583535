"""Defines the speedup at equal quality, which the benchmarks of whole jobs share."""

from collections.abc import Callable
from itertools import pairwise

_SHARES = (1.0, 0.75, 0.5, 0.25, 0.125, 0.0625)


def equivalent_share(loss: float, loss_alone: Callable[[float], float]) -> float:
    """Return the share of its recipe with which one machine reaches ``loss``, which is at most 1.

    The speedup at equal quality is the time that one machine needs for that share, divided by the time of the run.

    Args:
        loss: The held-out loss of the model that the run has saved.
        loss_alone: Trains one machine on a share of the data, with a whole schedule, and returns its held-out loss.
            The loss between two shares is interpolated over their logarithms. Below the last one, the result is 0.
    """
    longer_loss = loss_alone(1.0)
    if loss <= longer_loss:
        return 1.0
    for longer, shorter in pairwise(_SHARES):
        shorter_loss = loss_alone(shorter)
        if loss <= shorter_loss:
            return longer * (shorter / longer) ** ((loss - longer_loss) / (shorter_loss - longer_loss))
        longer_loss = shorter_loss
    return 0.0
