"""The record of one way in which a learner's script differs from the run. :mod:`.admission` decides what follows."""

from typing import Literal, NamedTuple

from hf_diloco.protocol.traits import TraitKind

ModelKind = Literal["layout", "frozen weights", "pre-trained weights", "renamed"]
TrainingKind = Literal["optimizer", "rate", "restored rate", "schedule"]
DataKind = Literal["positions", "dataset", "declared dataset", "undivided data", "partition"]
Kind = Literal["version", "length"] | TraitKind | ModelKind | TrainingKind | DataKind


class Difference(NamedTuple):
    """A difference, with a text that gives both values and the remedy."""

    kind: Kind
    text: str
