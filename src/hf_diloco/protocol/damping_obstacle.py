"""Why a run whose updates are large enough for damping cannot damp them."""

from enum import StrEnum


class DampingObstacle(StrEnum):
    """What prevents damping. Its value appears in checkpoints, on the event tape and in the status."""

    BUSY_SYNCER = "busy_syncer"
    OPTIMIZER = "optimizer"
    OTHER_WEIGHTS = "other_weights"
    OFFLOAD = "offload"
    RATE_SET_IN_STEP = "rate_set_in_step"
    NEW_HOOKS = "new_hooks"

    @property
    def cause(self) -> str:
        """A clause that follows "because"."""
        return _EXPLANATIONS[self][0]

    @property
    def remedy(self) -> str:
        """What the user can do about it, in whole sentences."""
        return _EXPLANATIONS[self][1]


_EXPLANATIONS = {
    DampingObstacle.BUSY_SYNCER: ("the syncer was too busy", "Give it more cores, or a machine of its own."),
    DampingObstacle.OPTIMIZER: (
        "a learner's optimizer is not known to follow a lower learning rate",
        "Use Adam or AdamW, or pass --damping off.",
    ),
    DampingObstacle.OTHER_WEIGHTS: (
        "a learner's optimizer does not hold all trainable parameters",
        "Train them all with one AdamW, freeze those that are not trained, or pass --damping off.",
    ),
    DampingObstacle.OFFLOAD: (
        "a learner's DeepSpeed offload reads the learning rate outside the optimizer's step",
        "Offload the whole optimizer, without SuperOffload and ZenFlow, or pass --damping off.",
    ),
    DampingObstacle.RATE_SET_IN_STEP: (
        "a learner's optimizer sets its learning rate inside `step`",
        "Use a learning rate scheduler instead, or pass --damping off.",
    ),
    DampingObstacle.NEW_HOOKS: (
        "a learner's script registers a new optimizer pre hook at every step",
        "Register the hook once, or pass --damping off.",
    ),
}
