"""Fault types and random fault schedules. A fault is named ``KIND:TARGET``, for example ``kill:learner``.

kill               SIGKILL. The target ``everything`` simulates a power cut.
stop               SIGSTOP, then SIGCONT.
late               The syncer is killed, and one learner stays disconnected until after its restart.
disk_full          The syncer's event tape cannot grow.
broken_checkpoint  The syncer is killed, and its latest checkpoint is corrupted.

The other kinds are network faults; see :mod:`hf_diloco.chaos.network`.
"""

from __future__ import annotations

import random
import warnings
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from hf_diloco.errors import ConfigError

KINDS: tuple[tuple[str, str], ...] = (
    ("kill", "learner"),
    ("kill", "rank"),
    ("kill", "courier"),
    ("kill", "gateway"),
    ("kill", "door"),
    ("kill", "syncer"),
    ("kill", "syncer+learner"),
    ("kill", "everything"),
    ("stop", "learner"),
    ("stop", "courier"),
    ("stop", "gateway"),
    ("stop", "door"),
    ("stop", "syncer"),
    ("late", "learner"),
    ("cut", "learner"),
    ("one_way", "learner"),
    ("slow", "learner"),
    ("reset", "learner"),
    ("drop", "learner"),
)
SHARD_KINDS = (("kill", "shard"), ("stop", "shard"))
_ON_REQUEST = (("stop", "rank"), ("disk_full", "syncer"), ("broken_checkpoint", "syncer"))
_DEPRECATED = {
    "kill:trainer": "kill:rank",
    "stop:trainer": "stop:rank",
    # Dropping bytes from a stream turns the rest of it into garbage for the receiver.
    **dict.fromkeys(("garbage", "garbage:door", "garbage:gateway", "garbage:courier"), "drop:learner"),
    # A process that was suspended sees its clocks jump forward.
    **dict.fromkeys(("clock_jump", "clock_jump:learner"), "stop:learner"),
    "clock_jump:syncer": "stop:syncer",
}
NETWORK_KINDS = ("late", "cut", "one_way", "slow", "reset", "drop")
_QUIET_SECONDS = 5.0  # before the first fault
_SECONDS = {
    "kill": (0.0, 0.0),
    "reset": (1.0, 1.0),
    "drop": (1.0, 1.0),
    "disk_full": (3.0, 8.0),
    "broken_checkpoint": (0.0, 0.0),
}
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
        return self.kind in ("late", "broken_checkpoint") or (
            self.kind == "kill" and self.victim in ("syncer", "syncer+learner", "everything")
        )


def choose(words: Sequence[str], syncer_shards: int = 1) -> tuple[tuple[str, str], ...]:
    """Resolve names such as ``kill`` or ``kill:gateway`` to (kind, target) pairs. No names selects the defaults.

    Raises:
        ConfigError: A name is unknown.
    """
    defaults = KINDS
    if syncer_shards > 1:  # a learner's faulty network relays only the coordinator's port
        defaults = (*(pair for pair in KINDS if pair[0] not in NETWORK_KINDS), *SHARD_KINDS)
    known = (*defaults, *_ON_REQUEST)
    chosen = set()
    for word in words:
        if (name := _DEPRECATED.get(word, word)) != word:
            warnings.warn(f"The fault {word!r} is deprecated. Injecting {name!r} instead.", FutureWarning, stacklevel=2)
        if syncer_shards > 1 and name.partition(":")[0] in NETWORK_KINDS:
            raise ConfigError(f"The network fault {word!r} requires --syncer-shards 1.")
        found = [pair for pair in defaults if name == pair[0]]
        found = found or [pair for pair in known if name in (pair[0], ":".join(pair))]
        if not found:
            raise ConfigError(f"Unknown fault {word!r}. Choose from {', '.join(map(':'.join, known))}.")
        chosen.update(found)
    return tuple(pair for pair in known if pair in chosen) or defaults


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
