"""The states of a learner as the syncer sees it, and the transitions between them.

A learner has three independent states, because messages cross each other. For example, it can report that it has
finished to a restarted syncer that has not yet told it to start. A new process, or a learner that returns after it has
left, begins with new states.
"""

from enum import Enum, auto

from hf_diloco.protocol.discard_reason import DiscardReason
from hf_diloco.protocol.transitions import Transitions, ignored_in


class Connection(Enum):
    """Whether the learner can be reached."""

    CONNECTED = auto()
    LEAVING = auto()  # connected until its remaining steps are merged
    ABSENT = auto()  # disconnected, and may return
    LEFT = auto()  # permanently


class Instruction(Enum):
    """What the syncer has last told the learner to do."""

    WAIT = auto()
    TRAIN = auto()
    STAND_BY = auto()  # take no more steps, unless the others fail to complete the run
    STOP = auto()
    EXIT = auto()  # it holds the final parameters, or has stopped early and holds the merges of its steps
    EXIT_UNSTARTED = auto()  # likewise, but it joined when training was over


class Activity(Enum):
    """What the learner has reported about its training."""

    ACTIVE = auto()
    OUT_OF_DATA = auto()  # waits until data is available or the run has completed its epochs
    STANDING_BY = auto()  # likewise, in a run by steps or tokens
    FINISHED = auto()  # waits for the final parameters
    FINISHED_EARLY = auto()  # likewise, but its data or its loop ended before the run did


class Standing(Enum):
    """Whether the learner's work counts, or else why it is set aside. Only ``standings.Standings`` changes it.

    A learner that is set aside gets no data, its steps are not merged, and nothing waits for it.
    """

    COUNTS = "its work is merged"
    HUNG = "it shows no progress"
    UNSTEADY = "its connections keep breaking before an update arrives"
    TOO_SLOW = "its link is too slow to help"
    TOO_LATE = "its updates would arrive after the end of the run"

    @property
    def reason(self) -> str:
        """A clause about the learner, for messages."""
        return self.value

    @property
    def discard_reason(self) -> DiscardReason:
        """What to record for the work that a learner loses while it is set aside."""
        reasons = {
            Standing.HUNG: DiscardReason.HUNG,
            Standing.UNSTEADY: DiscardReason.UNSTEADY_LINK,
            Standing.TOO_SLOW: DiscardReason.SLOW_LINK,
            Standing.TOO_LATE: DiscardReason.SLOW_LINK,
        }
        return reasons.get(self, DiscardReason.UNKNOWN)


class Event(Enum):
    """A message or a decision that can change its states."""

    CONNECTS = auto()  # Hello
    ANNOUNCES_LEAVING = auto()  # Leaving
    DISCONNECTS = auto()  # Goodbye, or a lost connection
    LEAVES = auto()  # Goodbye(for_good=True)
    LACKS_DATA = auto()  # DataRequest(is_waiting=True)
    HAS_DATA = auto()  # DataRequest(is_waiting=False)
    STANDS_BY = auto()  # Progress(expects_end=True), if it is told to stand by
    STEPS = auto()  # Progress with a new step
    FINISHES = auto()  # Progress(finished=True)
    FALLS_SHORT = auto()  # the syncer finds that the run is incomplete, although the learner has finished
    START_SENT = auto()
    SPARED = auto()  # the syncer needs no more steps from it for now
    NEEDED = auto()
    STOP_SENT = auto()
    RELEASE_SENT = auto()


# Groups of states that the protocol treats alike.
LINKED = (Connection.CONNECTED, Connection.LEAVING)
MAY_TRAIN = (Instruction.TRAIN, Instruction.STAND_BY)
IN_ROUNDS = (*MAY_TRAIN, Instruction.STOP)
STARTED = (*IN_ROUNDS, Instruction.EXIT)
RELEASED = (Instruction.EXIT, Instruction.EXIT_UNSTARTED)
FINISHED = (Activity.FINISHED, Activity.FINISHED_EARLY)
WAITING = (Activity.OUT_OF_DATA, Activity.STANDING_BY)  # it would train again
OUT_OF_WORK = (*WAITING, Activity.FINISHED_EARLY)  # the run continues without it

CONNECTION_TRANSITIONS: Transitions[Event, Connection] = {
    Event.CONNECTS: dict.fromkeys(Connection, Connection.CONNECTED),  # it repeats `Leaving` on a new connection
    Event.ANNOUNCES_LEAVING: dict.fromkeys(LINKED, Connection.LEAVING) | ignored_in(Connection.ABSENT, Connection.LEFT),
    Event.DISCONNECTS: dict.fromkeys(LINKED, Connection.ABSENT) | ignored_in(Connection.ABSENT, Connection.LEFT),
    Event.LEAVES: dict.fromkeys(Connection, Connection.LEFT),  # an absent learner can be evicted
}

INSTRUCTION_TRANSITIONS: Transitions[Event, Instruction] = {
    # `Stop` and `Released` may have been lost with the previous connection, so the syncer repeats them.
    Event.CONNECTS: {
        Instruction.STOP: Instruction.TRAIN,
        Instruction.EXIT: Instruction.TRAIN,
        Instruction.EXIT_UNSTARTED: Instruction.WAIT,
        **ignored_in(Instruction.WAIT, *MAY_TRAIN),
    },
    Event.START_SENT: {Instruction.WAIT: Instruction.TRAIN, **ignored_in(*MAY_TRAIN)},
    Event.SPARED: dict.fromkeys(MAY_TRAIN, Instruction.STAND_BY),
    Event.NEEDED: dict.fromkeys(MAY_TRAIN, Instruction.TRAIN),
    Event.STOP_SENT: dict.fromkeys(MAY_TRAIN, Instruction.STOP),
    Event.RELEASE_SENT: {Instruction.WAIT: Instruction.EXIT_UNSTARTED, **dict.fromkeys(IN_ROUNDS, Instruction.EXIT)},
}

_RESUMING = {Activity.STANDING_BY: Activity.ACTIVE, **ignored_in(Activity.ACTIVE, Activity.OUT_OF_DATA, *FINISHED)}

ACTIVITY_TRANSITIONS: Transitions[Event, Activity] = {
    # A learner that stands by is asked for its last updates, but those requests are lost with its connection. After
    # reconnecting, it counts as active until it reports again that it stands by, so that it is asked again.
    Event.CONNECTS: _RESUMING,
    Event.LACKS_DATA: {
        Activity.ACTIVE: Activity.OUT_OF_DATA,
        Activity.FINISHED: Activity.FINISHED_EARLY,
        **ignored_in(*OUT_OF_WORK),
    },
    Event.HAS_DATA: {
        Activity.OUT_OF_DATA: Activity.ACTIVE,
        **ignored_in(Activity.ACTIVE, Activity.STANDING_BY, *FINISHED),
    },
    Event.STANDS_BY: dict.fromkeys((Activity.ACTIVE, *WAITING), Activity.STANDING_BY) | ignored_in(*FINISHED),
    Event.STEPS: _RESUMING,
    Event.FINISHES: {
        Activity.ACTIVE: Activity.FINISHED,
        Activity.STANDING_BY: Activity.FINISHED,
        Activity.OUT_OF_DATA: Activity.FINISHED_EARLY,
        **ignored_in(*FINISHED),
    },
    Event.FALLS_SHORT: {Activity.FINISHED: Activity.FINISHED_EARLY},
}
