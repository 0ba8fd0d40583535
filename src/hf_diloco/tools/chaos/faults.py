"""Fault types and random fault schedules. A fault is named ``KIND:TARGET``, for example ``kill:learner``.

kill               SIGKILL. The target ``everything`` simulates a power cut.
stop               SIGSTOP, then SIGCONT.
late               The syncer is killed, and one learner stays disconnected until after its restart.
disk_full          The syncer's event tape cannot grow.
broken_checkpoint  The syncer is killed, and its latest checkpoint is corrupted.

The other kinds are network faults; see :mod:`hf_diloco.tools.chaos.network`.
"""

import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from hf_diloco.errors import ConfigError
from hf_diloco.tools.report.fault_labels import CURRENT_TARGETS, display_name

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
_TARGET_ALIASES = {current: stored for stored, current in CURRENT_TARGETS.items()}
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
    """A scheduled fault that begins ``at_seconds`` after the start of training and lasts ``seconds``."""

    kind: str
    target: str
    learner_id: int  # used only if the target belongs to a learner
    at_seconds: float = 0.0
    seconds: float = 0.0

    def __str__(self) -> str:
        return f"{self.kind}:{self.target}" + (f" {self.learner_id}" if self.affects_one_learner else "")

    @property
    def affects_one_learner(self) -> bool:
        """Whether the fault affects only one learner."""
        return self.target in ("learner", "rank", "courier")

    @property
    def kills_syncer(self) -> bool:
        """Whether the fault kills the syncer, which must then be restarted."""
        return self.kind in ("late", "broken_checkpoint") or (
            self.kind == "kill" and self.target in ("syncer", "syncer+learner", "everything")
        )


def choose(names: Sequence[str], syncer_shards: int = 1) -> tuple[tuple[str, str], ...]:
    """Parse fault names into ``(kind, target)`` pairs, or return the default pairs if ``names`` is empty.

    Raises:
        ConfigError: A name is unknown, or a network fault is requested for a sharded syncer.
    """
    defaults = KINDS
    if syncer_shards > 1:  # a learner's faulty network relays only the coordinator's port
        defaults = (*(pair for pair in KINDS if pair[0] not in NETWORK_KINDS), *SHARD_KINDS)
    known = (*defaults, *_ON_REQUEST)
    chosen = set()
    for name in names:
        kind, colon, target = name.partition(":")
        resolved = kind + colon + _TARGET_ALIASES.get(target, target)
        if syncer_shards > 1 and kind in NETWORK_KINDS:
            raise ConfigError(f"The network fault {name!r} requires --syncer-shards 1.")
        found = [pair for pair in defaults if resolved == pair[0]]
        found = found or [pair for pair in known if resolved in (pair[0], ":".join(pair))]
        if not found:
            choices = ", ".join(display_name(":".join(pair)) for pair in known)
            raise ConfigError(f"Unknown fault {name!r}. Choose from {choices}.")
        chosen.update(found)
    return tuple(pair for pair in known if pair in chosen) or defaults


def fault_schedule(
    seed: int, *, seconds: float, every_seconds: float, num_learners: int, kinds: Sequence[tuple[str, str]] = KINDS
) -> list[Fault]:
    """Sample a reproducible schedule of faults from a Poisson process with a mean interval of ``every_seconds``.

    All faults start within ``seconds``. The entries of ``kinds`` are sampled without replacement until all have been
    used, so that they occur equally often. The affected learner is chosen uniformly at random.
    """
    generator = random.Random(seed)
    bag = _shuffled_rounds(generator, kinds)
    faults: list[Fault] = []
    now = _QUIET_SECONDS + generator.expovariate(1 / every_seconds)
    while now < seconds:
        kind, target = next(bag)
        duration = generator.uniform(*_SECONDS.get(kind, _LONG_SECONDS))
        faults.append(Fault(kind, target, generator.randrange(num_learners), now, duration))
        now += generator.expovariate(1 / every_seconds)
    return faults


def _shuffled_rounds(generator: random.Random, kinds: Sequence[tuple[str, str]]) -> Iterator[tuple[str, str]]:
    while True:
        yield from generator.sample(kinds, len(kinds))
