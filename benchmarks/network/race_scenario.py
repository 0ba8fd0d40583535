"""Defines what all systems in race.py share: the hosts, their links, their speed and the kills."""

import json
import random
from dataclasses import asdict, dataclass
from typing import Any, NamedTuple

from emulated_path import Link, far_address

MACHINES, SERVER = (0, 1, 2), 3
PORT = 29500
SERVER_ADDRESS = f"{far_address(SERVER)}:{PORT}"
FAST, SLOW, VERY_SLOW = "fast", "100 Mbit/s", "1 Mbit/s"
# Each host has its own link, so a round trip between two hosts takes twice as long as that of a link.
LINKS = {FAST: None, SLOW: Link(100, 25), VERY_SLOW: Link(1, 25)}

# Both two and three machines can divide this many batches evenly.
BATCHES_PER_STEP = 6
BATCH_SECONDS = 0.3
STEP_SECONDS = BATCHES_PER_STEP * BATCH_SECONDS / len(MACHINES)  # All machines share this step.
AWAY_SECONDS = 20.0
START_SECONDS = 5.0
_EARLIEST_KILL, _LATEST_KILL = 0.55, 0.85

Settings = dict[str, Any]


class Kill(NamedTuple):
    """The crash of a machine, in seconds since the start of the run."""

    at: float
    machine: int

    @property
    def replaced_at(self) -> float:
        return self.at + AWAY_SECONDS


@dataclass(frozen=True)
class Entry:
    """What is run. Without links, it is not timed, and nothing sleeps."""

    system: str
    settings: Settings
    steps: int
    seed: int
    links: str | None = None
    num_kills: int = 0

    def as_argument(self) -> str:
        return json.dumps(asdict(self))

    @property
    def warmup_steps(self) -> int:
        return round(self.settings["warmup_share"] * self.steps)

    @property
    def kills(self) -> list[Kill]:
        return draw_kills(self.steps, self.seed, self.num_kills)

    def machine_seconds(self, seconds: float) -> float:
        """Return how long all machines together were up in the first seconds of the run."""
        away_seconds = sum(min(kill.replaced_at, seconds) - min(kill.at, seconds) for kill in self.kills)
        return len(MACHINES) * seconds - away_seconds


def draw_kills(steps: int, seed: int, num_kills: int) -> list[Kill]:
    """Divide the shortest possible run into equal parts, and kill a random machine late in each of them.

    Raises:
        ValueError: A machine would be killed before the previous one is training again.
    """
    generator = random.Random(f"kills {seed}")
    shortest_seconds = steps * STEP_SECONDS
    kills: list[Kill] = []
    for part in range(num_kills):
        at = (part + generator.uniform(_EARLIEST_KILL, _LATEST_KILL)) * shortest_seconds / num_kills
        started_at = kills[-1].replaced_at if kills else 0.0
        if at < started_at + START_SECONDS:
            raise ValueError(f"{steps} steps are too few for {num_kills} kills. Raise --steps or lower --kills.")
        kills.append(Kill(round(at, 1), generator.choice(MACHINES)))
    return kills
