"""The stages of a learner from joining a run to leaving it. They continue across lost connections."""

from __future__ import annotations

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
