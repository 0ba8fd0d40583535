"""The phases of a syncer process."""

from enum import Enum, auto


class Phase(Enum):
    """Whether the syncer has a run in memory, or what it waits for. It can be stopped in any phase.

    The run directory decides the first phase. A row gives the old phase, the event and the new phase::

        AWAITING_FIRST_LEARNER  a learner defines the run                       RUNNING
        AWAITING_EXTENSION      a learner connects, with or without more steps  RESTORING
        RESTORING               all shards have restored their fragments        RUNNING
        RUNNING                 the first learner leaves without its model      AWAITING_FIRST_LEARNER

    The phases of the run itself, from training to finished, are in ``protocol.syncer.ending``.
    """

    AWAITING_FIRST_LEARNER = auto()  # the directory holds no run
    AWAITING_EXTENSION = auto()  # it holds a finished run that may be continued
    RESTORING = auto()
    RUNNING = auto()  # the only phase with a `RunCoordinator`
