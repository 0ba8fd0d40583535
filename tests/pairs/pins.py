"""Stores the time and the merged work of some pairs, to notice a change that affects both runs of a pair alike."""

import csv
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from pairs.checks import Pair
from pairs.jobs import SEEDS_PER_JOB

PATH = Path(__file__).with_name("pins.csv")
MAX_DRIFT = 0.02

# These short jobs cover every unit of length, every incident, late starts, own datasets and unequal batches.
FIRST_SEEDS = (40, 96, 120, 268, 372, 384, 388, 428, 444, 524)
SEEDS = [first + offset for first in FIRST_SEEDS for offset in range(SEEDS_PER_JOB)]


class Pin(NamedTuple):
    """The virtual time and the merged examples of a job, without and with its extra learner."""

    seconds_without: float
    seconds_with: float
    merged_without: float
    merged_with: float

    @classmethod
    def of(cls, pair: Pair) -> Pin:
        return cls(pair.without.seconds, pair.with_extra.seconds, sum(pair.without.merged), sum(pair.with_extra.merged))


def drifts(pinned: Pin, found: Pin) -> list[str]:
    """Describe each figure that has moved too far, in either direction."""
    return [
        f"drift: {name} went from {old:.5g} to {new:.5g} ({new / old - 1:+.1%})"
        for name, old, new in zip(Pin._fields, pinned, found, strict=True)
        if abs(new - old) > MAX_DRIFT * old
    ]


def load() -> dict[int, Pin]:
    """Return the stored pins by seed."""
    _, *rows = csv.reader(PATH.read_text().splitlines())
    return {int(seed): Pin(*map(float, figures)) for seed, *figures in rows}


def store(pins: Mapping[int, Pin]) -> None:
    """Replace the stored pins."""
    with PATH.open("w", newline="") as file:
        writer = csv.writer(file, lineterminator="\n")
        writer.writerow(["seed", *Pin._fields])
        for seed, pin in sorted(pins.items()):
            writer.writerow([seed, *(f"{figure:.5g}" for figure in pin)])
