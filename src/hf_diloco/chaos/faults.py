"""Faults by name: what is done to whom, when, and for how long; and storms of them.

A fault's kind says what happens, its victim to whom: ``kill:learner``, ``stop:gateway``, ``cut:learner``.

kill   SIGKILL; of "everything": the syncer and all learners in the same moment, as when the power fails
stop   SIGSTOP, and SIGCONT when the time is over
late   the syncer is killed and comes back, but a learner's network is silent for longer than that takes
others a learner's network fails, see :mod:`hf_diloco.chaos.network`
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from hf_diloco.errors import ConfigError

KINDS: tuple[tuple[str, str], ...] = (
    ("kill", "learner"), ("kill", "rank"), ("kill", "courier"), ("kill", "gateway"), ("kill", "door"),
    ("kill", "syncer"), ("kill", "syncer+learner"), ("kill", "everything"),
    ("stop", "learner"), ("stop", "courier"), ("stop", "gateway"), ("stop", "door"), ("stop", "syncer"),
    ("late", "learner"), ("cut", "learner"), ("one_way", "learner"), ("slow", "learner"), ("reset", "learner"),
    ("drop", "learner"),
)  # fmt: skip
SHARD_KINDS = (("kill", "shard"), ("stop", "shard"))
NETWORK_KINDS = ("late", "cut", "one_way", "slow", "reset", "drop")
_QUIET_SECONDS = 5.0  # before the first fault
_SECONDS = {"kill": (0.0, 0.0), "reset": (1.0, 1.0), "drop": (1.0, 1.0)}
_LONG_SECONDS = (10.0, 30.0)


@dataclass(frozen=True)
class Fault:
    """One fault; it begins ``at_seconds`` after training did, and lasts for ``seconds``."""

    kind: str
    victim: str
    learner_id: int  # whom it hits, if the victim is or has to do with a learner
    at_seconds: float = 0.0
    seconds: float = 0.0

    def __str__(self) -> str:
        return f"{self.kind}:{self.victim}" + (f" {self.learner_id}" if self.concerns_one else "")

    @property
    def concerns_one(self) -> bool:
        """Whether it is one learner's, and does not hit the others too."""
        return self.victim in ("learner", "rank", "courier")

    @property
    def kills_syncer(self) -> bool:
        """Whether another syncer has to take over."""
        return self.kind == "late" or (
            self.kind == "kill" and self.victim in ("syncer", "syncer+learner", "everything")
        )


def choose(words: Sequence[str], syncer_shards: int = 1) -> tuple[tuple[str, str], ...]:
    """The kinds that these words name: ``kill`` (with all its victims) or ``kill:gateway``; none: all.

    Raises:
        ConfigError: one of them names nothing.
    """
    kinds = KINDS
    if syncer_shards > 1:  # a learner's faulty network relays only the coordinator's port
        kinds = (*(pair for pair in KINDS if pair[0] not in NETWORK_KINDS), *SHARD_KINDS)
        if unsupported := [word for word in words if word.partition(":")[0] in NETWORK_KINDS]:
            raise ConfigError(f"The network fault {unsupported[0]!r} requires --syncer-shards 1.")
    chosen = [pair for pair in kinds if not words or pair[0] in words or ":".join(pair) in words]
    if unknown := set(words) - {name for pair in chosen for name in (pair[0], ":".join(pair))}:
        names = ", ".join(":".join(pair) for pair in kinds)
        raise ConfigError(f"there is no fault {sorted(unknown)[0]!r}; there are {names}.")
    return tuple(chosen)


def storm(
    seed: int, *, seconds: float, every_seconds: float, num_learners: int, kinds: Sequence[tuple[str, str]] = KINDS
) -> list[Fault]:
    """Faults at the times of a Poisson process; the same for the same arguments.

    Kinds come in shuffled rounds, so that each is as often as any other; learners are drawn evenly.

    Args:
        seed: of everything random.
        seconds: no fault begins after this.
        every_seconds: mean time between two.
        num_learners: learners 0 to this, exclusive.
        kinds: pairs of kind and victim.
    """
    generator = random.Random(seed)
    bag = _shuffled_rounds(generator, kinds)
    faults: list[Fault] = []
    now = _QUIET_SECONDS + generator.expovariate(1 / every_seconds)
    while now < seconds:
        kind, victim = next(bag)
        lasts = generator.uniform(*_SECONDS.get(kind, _LONG_SECONDS))
        faults.append(Fault(kind, victim, generator.randrange(num_learners), now, lasts))
        now += generator.expovariate(1 / every_seconds)
    return faults


def _shuffled_rounds(generator: random.Random, kinds: Sequence[tuple[str, str]]) -> Iterator[tuple[str, str]]:
    while True:
        yield from generator.sample(kinds, len(kinds))
