"""The action with which the syncer's state machine addresses the operator."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Warn:
    """An action that tells the syncer to record a warning about a learner."""

    learner_id: int
    text: str
