"""Combines the progress through several datasets into the progress of a run by epochs."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass


@dataclass
class EpochProgress:
    """Spreads the rest of the learning rate schedule evenly over the rest of the data.

    A site that joins late with its own dataset therefore slows the schedule down, and one that leaves speeds it up.
    Neither makes it jump.
    """

    datasets: tuple[str, ...] = ()  # that the run still has to read
    num_positions: float = 0.0  # that the whole schedule would take at its current pace

    def share(self, num_left: Mapping[str, int]) -> float:
        """Return the share of the schedule that is done, given the positions that are left of each dataset."""
        if not self.num_positions:
            return 0.0
        return max(1 - sum(num_left.get(name, 0) for name in self.datasets) / self.num_positions, 0.0)

    def spread(self, datasets: Collection[str], num_left: Mapping[str, int], num_total: int) -> None:
        """Spread the rest of the schedule over ``datasets``. All datasets together have ``num_total`` positions."""
        if set(datasets) == set(self.datasets):
            return
        share = self.share(num_left)
        num_wanted = sum(num_left[name] for name in datasets)
        # Data that arrives after the end of the schedule would be trained at a rate of 0, so the schedule goes back.
        can_continue = bool(self.num_positions) and share < 1 and num_left.keys() >= set(self.datasets)
        self.num_positions = num_wanted / (1 - share) if can_continue and num_wanted else num_total
        self.datasets = tuple(datasets)
