"""The stages of a learner from joining a run to leaving it. They continue across lost connections."""

from enum import Enum, auto

from hf_diloco.protocol.transitions import Transitions, ignored_in


class Stage(Enum):
    """Where a learner is in its life cycle."""

    JOINING = auto()
    TRAINING = auto()
    STOPPING = auto()  # its loop ends at the next step boundary
    FINISHED = auto()  # it waits for the final parameters
    RELEASED = auto()  # it exits once it has applied them


class StageEvent(Enum):
    """A message from the syncer, or the end of the script's loop."""

    START = auto()  # repeated on every connection
    STOP = auto()
    LOOP_ENDS = auto()
    RELEASE = auto()


AFTER_LOOP = (Stage.FINISHED, Stage.RELEASED)
OVER = (Stage.STOPPING, *AFTER_LOOP)

STAGE_TRANSITIONS: Transitions[StageEvent, Stage] = {
    StageEvent.START: {Stage.JOINING: Stage.TRAINING, **ignored_in(Stage.TRAINING, *OVER)},
    StageEvent.STOP: {Stage.JOINING: Stage.STOPPING, Stage.TRAINING: Stage.STOPPING, **ignored_in(*OVER)},
    StageEvent.LOOP_ENDS: dict.fromkeys(Stage, Stage.FINISHED) | ignored_in(Stage.RELEASED),
    StageEvent.RELEASE: dict.fromkeys(Stage, Stage.RELEASED),
}


class Leaving(Enum):
    """How far a learner has got in leaving. Its ``Stage`` advances independently, as the run may end meanwhile."""

    NOT_BEGUN = auto()
    FINISHING = auto()  # The learner says goodbye once it holds the final parameters.
    DRAINING = auto()  # A preempted learner waits for its last merges.
    SAVING = auto()  # The script saves a checkpoint, while the uploads continue.
    MERGING = auto()  # The learner waits for its last merges, and abandons the steps that remain unmerged.
    UPLOADING = auto()  # The learner sends its auxiliary state.
    CLOSING = auto()  # The learner says goodbye.


class LeavingEvent(Enum):
    """A request of the script, or the decision of ``Departure`` that a wait has succeeded or is given up."""

    FINISH = auto()
    PREEMPT = auto()
    LEAVE = auto()  # A script may leave at any time, for example after Ctrl-C during a wait.
    WAIT_ENDS = auto()


LEAVING_TRANSITIONS: Transitions[LeavingEvent, Leaving] = {
    LeavingEvent.FINISH: {Leaving.NOT_BEGUN: Leaving.FINISHING, **ignored_in(Leaving.FINISHING)},
    LeavingEvent.PREEMPT: {Leaving.NOT_BEGUN: Leaving.DRAINING, Leaving.FINISHING: Leaving.DRAINING},
    LeavingEvent.LEAVE: dict.fromkeys(Leaving, Leaving.MERGING),
    LeavingEvent.WAIT_ENDS: {
        Leaving.DRAINING: Leaving.SAVING,
        Leaving.MERGING: Leaving.UPLOADING,
        Leaving.UPLOADING: Leaving.CLOSING,
    },
}
