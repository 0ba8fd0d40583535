"""Records about a run's training that its checkpoints store. The report reads them without importing PyTorch."""

from dataclasses import dataclass, field
from typing import NamedTuple

from hf_diloco.protocol.damping_obstacle import DampingObstacle
from hf_diloco.storage import events

_NOTABLE_SHARE = 0.1  # of the merges, for an obstacle to damping
_NOTABLE_IN_A_ROW = 24


class Workload(NamedTuple):
    """Totals over all merged updates, from which the number of tokens that a run plans to train is estimated."""

    first_step: int  # at which the run began
    num_steps: int = 0
    num_tokens: int = 0
    max_participants: int = 0  # in one merge


@dataclass
class FormatCounts:
    """The numbers of merged updates and of published merges, by wire format."""

    uploads: dict[str, int] = field(default_factory=dict)
    downloads: dict[str, int] = field(default_factory=dict)

    def add(self, merge: events.Round) -> None:
        """Count the formats of a merge."""
        uploads = [update.wire_format for update in merge.participants if update.wire_format]
        if not uploads:
            return
        for name in uploads:
            self.uploads[name] = self.uploads.get(name, 0) + 1
        # A merge records no formats if both directions have used the same one.
        download = merge.formats.download if merge.formats else uploads[0]
        self.downloads[download] = self.downloads.get(download, 0) + 1


@dataclass
class DampingTotals:
    """How many merges were whitened or damped, and why others were not. It may cover only the last merges of a run."""

    num_merges: int = 0
    num_damped: int = 0
    num_only_whitened: int = 0  # Their learners trained at the script's own rate.
    sum_of_factors: float = 0.0  # of the damped merges
    num_prevented: dict[DampingObstacle, int] = field(default_factory=dict)
    num_prevented_in_a_row: int = 0  # up to the latest merge

    def add(self, merge: events.Round) -> None:
        """Count a merge."""
        self.num_merges += 1
        self.num_prevented_in_a_row = self.num_prevented_in_a_row + 1 if merge.damping_obstacle else 0
        if merge.damping is not None and merge.damping.rate_factor == 1:
            self.num_only_whitened += 1
        elif merge.damping is not None:
            self.num_damped += 1
            self.sum_of_factors += merge.damping.rate_factor
        elif merge.damping_obstacle is not None:
            self.num_prevented[merge.damping_obstacle] = self.num_prevented.get(merge.damping_obstacle, 0) + 1

    def describe(self, num_run_merges: int, *, with_remedy: bool = False) -> str | None:
        """Return one line for the status and the model card, or None if the run has never needed whitening.

        It names an obstacle only if that has affected many merges, or all the latest ones.
        """
        num_prevented = sum(self.num_prevented.values())
        is_common = num_prevented > _NOTABLE_SHARE * self.num_merges
        matters = is_common or self.num_prevented_in_a_row >= _NOTABLE_IN_A_ROW
        num_whitened = self.num_damped + self.num_only_whitened
        if not num_whitened and not matters:
            return None
        last = "the last " if self.num_merges < num_run_merges else ""
        line = f"{num_whitened:,} of {last}{self.num_merges:,} merges whitened"
        if self.num_damped:
            mean_factor = self.sum_of_factors / self.num_damped
            line += f", and {self.num_damped:,} damped to {mean_factor:.2f} times the learning rate on average"
        if matters:
            obstacle = max(self.num_prevented, key=self.num_prevented.__getitem__)
            because = "mostly because" if len(self.num_prevented) > 1 else "because"
            line += f"; {num_prevented:,} could not be damped, {because} {obstacle.cause}."
            line += f" {obstacle.remedy}" if with_remedy else ""
        return line
