"""Searches for the best settings of a recipe."""

from collections.abc import Callable, Iterable


def hill_climb[Settings](
    start: Settings, neighbors: Callable[[Settings], Iterable[Settings]], cost: Callable[[Settings], float]
) -> Settings:
    """Move to the cheapest neighbor until none is cheaper, so that the result never lies on the edge of the search."""
    current = start
    while (best := min([current, *neighbors(current)], key=cost)) != current:
        current = best
    return current
