"""The messages with which a learner reports its script's own evaluations, and what else that script does."""

import hashlib
from collections.abc import Sequence
from typing import Literal, NamedTuple

from hf_diloco.protocol.messages.base import Message

# These are a learner's own parameters, the global model during the run, and the global model that the run has saved.
EvaluatedModel = Literal["local", "global", "final"]
# A learner that has left the run and the syncer wait this long for each other, if its last score or best model is due.
RECONNECT_SECONDS = 60.0


class WeightsId(NamedTuple):
    """Identifies a model's weights, so that the syncer can rebuild evaluated ones, or find the nearest checkpoint.

    Attributes:
        step: The mean of the steps at which the fragments were merged, or the global step of a local model.
        digest: A hash of all fragments. It is empty for a local model, and for one that a callback has edited.
        incarnation: The number of the syncer process that made the latest of those merges, or 0 if it is unknown.
        fragment_steps: The step of each fragment's last merge, if the syncer can rebuild the weights from its journal.
    """

    step: float
    digest: str = ""
    incarnation: int = 0
    fragment_steps: tuple[int, ...] = ()

    @classmethod
    def of_fragments(cls, steps: Sequence[int], digests: Sequence[str]) -> WeightsId:
        """Identify a global model by the step and the digest of each fragment."""
        return cls(sum(steps) / len(steps), hashlib.blake2b("".join(digests).encode(), digest_size=8).hexdigest())


class Score(NamedTuple):
    """The result of one evaluation. A number that is unknown or not finite is None.

    Attributes:
        global_step: The global step at which the model was evaluated.
        recipe_step: The matching step of the recipe, if the run has one.
        model: The parameters that were evaluated.
        loss: The held-out loss.
        metric: The name of the metric by which the script selects its best model, if any.
        value: The value of that metric.
        greater_is_better: Whether the script maximizes that metric.
        checkpoint: The path of the model on the learner's machine, if the script keeps the model as its best one.
        stage: Identifies the metric and the evaluation set. Only scores of the same stage can be compared.
        weights: The weights that were evaluated.
        accuracy: The script's metric of that name, if it has one.
        stops_training: Whether a callback has ended the training in response, as in early stopping.
    """

    global_step: int
    recipe_step: int | None
    model: EvaluatedModel
    loss: float | None
    metric: str = ""
    value: float | None = None
    greater_is_better: bool = False
    checkpoint: str = ""
    stage: str = ""
    weights: WeightsId | None = None
    accuracy: float | None = None
    stops_training: bool = False


class EvaluationBegins(Message):
    """Asks the syncer to keep the weights that a learner evaluates until their score arrives."""

    weights: WeightsId


class ScriptEvaluated(Message):
    """Reports a script's latest evaluation, and the best checkpoint in its output directory."""

    latest: Score | None = None
    best: Score | None = None
    output_dir: str = ""
    loads_best: bool = False  # The script replaces its model with the best checkpoint when its training ends.
    stage: str = ""  # This also applies to the evaluations that the syncer requests.
    metric: str = ""  # This names the metric of that stage, and its direction.
    knows_data: bool = False  # The name of the stage identifies the evaluation set.
    first_syncer: int = 0  # This is the incarnation of the first syncer that has welcomed the learner's process.


class BestModel(Message):
    """Tells a learner about the best model of its stage."""

    cost: float  # This is the script's metric, with the sign that makes lower values better.
    checkpoint: str  # A learner that has not failed holds the model at this path. It is empty otherwise.
    description: str  # This includes the command that exports the model.
    digest: str = ""  # It identifies the syncer's copy. It is empty if there is none, or if the final model is best.
    is_exact: bool = True  # The syncer has the evaluated weights themselves.


class OfferBest(Message):
    """Offers the best checkpoint after the goodbye, if the learner has one.

    The answer follows any ``BestModel``, and confirms that the learner's reports are stored.
    """

    score: Score | None
    ends_selection: bool = False  # The script has reported every evaluation that it takes.


class BestWanted(Message):
    """Names the tensors that the syncer needs of an offered model."""

    names: tuple[str, ...]


class BestTensors(Message):
    """Carries some of those tensors in safetensors format."""


class BestReceived(Message):
    """Answers :class:`BestTensors`."""

    is_stored: bool  # Otherwise, the syncer does not want the rest.


class NeedBestPart(Message):
    """Asks for a part of the syncer's copy of a :class:`BestModel`. A learner sends it after its goodbye."""

    digest: str
    fragment_index: int | None  # None stands for the buffers and frozen parameters that training has changed.


class BestPart(Message):
    """Carries a fragment in fp32, or that other state in safetensors format. It has no payload if the model is gone."""


class Unfrozen(Message):
    """Reports the parameters that a script has unfrozen. It names none once the script has frozen some again."""

    names: tuple[str, ...]
