"""The states of a learner as the syncer sees it, and the transitions between them.

A learner has three independent states, because messages cross each other. For example, it can report that it has
finished to a restarted syncer that has not yet told it to start. An event that a table does not list for a state leaves
that state unchanged. A new process, or a learner that returns after it has left, begins with new states.
"""

from __future__ import annotations

from enum import Enum, auto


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
    STOP = auto()
    EXIT = auto()  # it holds the final parameters
    EXIT_UNSTARTED = auto()  # likewise, but it joined when training was over


class Activity(Enum):
    """What the learner has reported about its training."""

    ACTIVE = auto()
    OUT_OF_DATA = auto()  # waits until data is available or the run has completed its epochs
    FINISHED = auto()  # waits for the final parameters
    FINISHED_OUT_OF_DATA = auto()  # likewise, but it does not set the pace of the run


class Event(Enum):
    """A message from or to the learner that can change its states."""

    CONNECTS = auto()  # Hello
    ANNOUNCES_LEAVING = auto()  # Leaving
    DISCONNECTS = auto()  # Goodbye, or a lost connection
    LEAVES = auto()  # Goodbye(for_good=True)
    LACKS_DATA = auto()  # DataRequest(is_waiting=True)
    HAS_DATA = auto()  # DataRequest(is_waiting=False)
    FINISHES = auto()  # Progress(finished=True)
    START_SENT = auto()
    STOP_SENT = auto()
    RELEASE_SENT = auto()


CONNECTION_TRANSITIONS: dict[Connection, dict[Event, Connection]] = {
    Connection.CONNECTED: {
        Event.ANNOUNCES_LEAVING: Connection.LEAVING,
        Event.DISCONNECTS: Connection.ABSENT,
        Event.LEAVES: Connection.LEFT,
    },
    Connection.LEAVING: {
        Event.CONNECTS: Connection.CONNECTED,  # it repeats `Leaving` on the new connection
        Event.DISCONNECTS: Connection.ABSENT,
        Event.LEAVES: Connection.LEFT,
    },
    Connection.ABSENT: {
        Event.CONNECTS: Connection.CONNECTED,
        Event.LEAVES: Connection.LEFT,  # it is evicted
    },
    Connection.LEFT: {},
}

# `Stop` and `Released` may have been lost with the previous connection, so CONNECTS makes the syncer repeat them.
INSTRUCTION_TRANSITIONS: dict[Instruction, dict[Event, Instruction]] = {
    Instruction.WAIT: {
        Event.START_SENT: Instruction.TRAIN,
        Event.RELEASE_SENT: Instruction.EXIT_UNSTARTED,
    },
    Instruction.TRAIN: {
        Event.STOP_SENT: Instruction.STOP,
        Event.RELEASE_SENT: Instruction.EXIT,
    },
    Instruction.STOP: {
        Event.CONNECTS: Instruction.TRAIN,
        Event.RELEASE_SENT: Instruction.EXIT,
    },
    Instruction.EXIT: {
        Event.CONNECTS: Instruction.TRAIN,
    },
    Instruction.EXIT_UNSTARTED: {
        Event.CONNECTS: Instruction.WAIT,
    },
}

ACTIVITY_TRANSITIONS: dict[Activity, dict[Event, Activity]] = {
    Activity.ACTIVE: {
        Event.LACKS_DATA: Activity.OUT_OF_DATA,
        Event.FINISHES: Activity.FINISHED,
    },
    Activity.OUT_OF_DATA: {
        Event.HAS_DATA: Activity.ACTIVE,
        Event.FINISHES: Activity.FINISHED_OUT_OF_DATA,
    },
    Activity.FINISHED: {
        Event.LACKS_DATA: Activity.FINISHED_OUT_OF_DATA,
    },
    Activity.FINISHED_OUT_OF_DATA: {
        Event.HAS_DATA: Activity.FINISHED,
    },
}

# Groups of states that the protocol treats alike.
LINKED = (Connection.CONNECTED, Connection.LEAVING)
STARTED = (Instruction.TRAIN, Instruction.STOP, Instruction.EXIT)
IN_ROUNDS = (Instruction.TRAIN, Instruction.STOP)
RELEASED = (Instruction.EXIT, Instruction.EXIT_UNSTARTED)
FINISHED = (Activity.FINISHED, Activity.FINISHED_OUT_OF_DATA)
OUT_OF_DATA = (Activity.OUT_OF_DATA, Activity.FINISHED_OUT_OF_DATA)
