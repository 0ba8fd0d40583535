"""Messages about a learner's progress, schedule and evaluations."""

from hf_diloco.protocol.damping_obstacle import DampingObstacle
from hf_diloco.protocol.discard_reason import DiscardReason
from hf_diloco.protocol.messages.base import Message
from hf_diloco.protocol.messages.measuring import Stamped
from hf_diloco.protocol.messages.script_results import WeightsId
from hf_diloco.protocol.schedule import Schedule, StepSpec


class Progress(Stamped):
    """A learner's progress report, sent at most 20 times per second."""

    global_step: int
    steps: int  # This process has completed this many inner steps.
    tokens: int  # Those steps had this many tokens.
    step_seconds: float  # This is a moving average of the inner step time.
    loss: float | None = None  # This is the latest training loss.
    finished: bool = False  # Training has ended and the learner waits for the final parameters.
    is_early_stop: bool = False  # It has finished because its script considers the training done.
    tokens_overwritten: int = 0  # This many tokens of local progress were discarded, averaged over fragments.
    discard_reason: DiscardReason = DiscardReason.UNKNOWN  # The latest of them were discarded for this reason.
    paused_seconds: float = 0.0  # The training thread has spent this long on synchronization in total.
    tokens_accounted: int = 0  # This many tokens are merged or discarded, averaged over fragments.
    learning_rate: float | None = None  # This is the largest rate among the parameter groups in the latest step.
    rate_offer: float | None = None  # The learner proposes this as `Schedule.rate_limit`.
    damping_obstacle: DampingObstacle | None = None  # It cannot lower the rate of all its weights for this reason.
    is_ahead: bool = False  # This report overtakes the final buffers and files, and is repeated after them.
    phase_seconds: tuple[float, float, float] | None = None  # It has spent this long starting, training and finishing.
    expects_end: bool = False  # Its schedule has no step left, so it waits for `Stop` or `SetSchedule`.
    copies_per_step: float = 0.0  # It can copy this many fragments from its accelerator. With 0, there is no limit.
    step: StepSpec | None = None  # This repeats `Hello.step`, with what the learner has observed since.
    # These correspond to the counts of tokens. See protocol/learner/step_examples.py.
    examples: int = 0
    examples_overwritten: int = 0
    examples_accounted: int = 0


class Alive(Message):
    """Reports that the training thread is working or waiting for the run, although it may take no steps."""

    begins_evaluation: bool = False  # The learner begins the evaluation that `Evaluate` asked for.


class SetSchedule(Message):
    """Replaces a learner's schedule at its next step boundary."""

    schedule: Schedule
    at_step: int  # The progress refers to this inner step of the learner.


class ScheduleApplied(Message):
    """Acknowledges a :class:`SetSchedule`, and reports when it took effect, so that a replay can repeat it."""

    schedule: Schedule  # Its progress is that at `at_step`.
    at_step: int  # This process had completed this many inner steps.


class Evaluate(Message):
    """Requests an evaluation of the global model at the learner's next step boundary."""

    best_score: float | None  # This is the lowest score of the previous evaluations.
    is_final: bool = False  # This request answers `Staying`.


class Evaluated(Message):
    """Reports a learner's evaluation results, in reply to :class:`Evaluate`."""

    outer_step: int  # This is the latest outer step that the learner knows of.
    loss: float | None  # This is `None` if the learner has no evaluation dataset.
    score: float | None  # The model with the lowest score is the best.
    digests: tuple[str, ...] = ()  # A final evaluation names the digests of the fragments that it evaluated.
    weights: WeightsId | None = None


class TrainUntil(Message):
    """Tells a learner in a replay to pause after ``steps`` inner steps until it receives the next ``TrainUntil``."""

    steps: int


class Waiting(Message):
    """Tells a learner that has nothing to train what the run waits for."""

    text: str


class Notice(Message):
    """A warning to show in the learner's log."""

    text: str
    is_advice: bool = False  # Advice is only logged, so that it cannot stop a script that treats warnings as errors.
