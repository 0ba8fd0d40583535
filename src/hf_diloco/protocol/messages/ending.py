"""Messages with which a learner leaves or a run ends."""

from hf_diloco.protocol.messages.base import Message
from hf_diloco.protocol.messages.versions import Version


class MayEnd(Message):
    """Asks for all steps to be merged, because the script may end after this epoch. Repeated until it is answered."""

    num_epochs: int
    is_settled: bool  # The learner has no unmerged steps.


class AllMerged(Message):
    """Answers :class:`MayEnd` with the versions to wait for. There are none for a learner whose work is not wanted."""

    versions: tuple[Version, ...]


class Leaving(Message):
    """Announces that the learner has stopped training, and asks for its remaining steps to be merged."""

    reason: str
    preempted: bool = False  # This repeats `Goodbye.preempted`, for which a preempted learner may have no time left.
    seconds: float = 0.0  # It waits this long for the merges.


class Goodbye(Message):
    """The last message before a learner disconnects. Sent with an empty payload so it cannot overtake updates."""

    reason: str
    for_good: bool = True  # Otherwise the learner is expected to restart, and the run waits for it.
    preempted: bool = False  # It is shutting down after a signal.
    is_early_stop: bool = False  # Its script has ended the training, and does not wait for the global model.
    is_eviction: bool = False  # The syncer has written this message on the learner's behalf.
    will_evaluate: bool = False  # The connection stays open for its script's last evaluation, or its best model.
    will_amend: bool = False  # The connection stays open for what its last callbacks write into that model's state.
    may_skip_evaluation: bool = False  # Its script evaluates after the training, if it does so at all.


class Stop(Message):
    """Tells a learner to stop training at the next step boundary and wait for the final parameters."""

    reason: str


class Suspend(Message):
    """Tells a learner to merge its steps, save a checkpoint and exit, because the run is stopped before its end."""

    seconds: float  # The syncer merges updates for this much longer.


class Stay(Message):
    """Tells a learner to evaluate the run's last model before it disconnects."""


class Staying(Message):
    """Reports that a learner has sent everything but its goodbye, and waits as :class:`Stay` has told it to."""


class Released(Message):
    """Tells a learner that the final model is saved and that it may exit.

    The optional payload contains the model's final buffers in safetensors format.
    """

    uploads: bool = False  # This learner pushes the model to the Hub.
    is_final: bool = True  # Otherwise its script has stopped early, its steps are merged, and the others train on.
    lacks_last_score: bool = False  # The run selects a best model, and no script has reported its last evaluation.
