"""The records in which a learner describes its model and its machine. ``syncer/learners/admission.py`` compares them.

Checkpoints store these records by the order of their fields, so new fields go last.
"""

from typing import Literal, NamedTuple

TraitKind = Literal[
    "library", "attention", "loading", "configuration", "tokenizer", "dropout", "vocabulary", "labels", "adapter",
    "precision",
]  # fmt: skip
# A process that starts finds its weights untrained or trained. One that resumes has either loaded the model under the
# name of its training checkpoint, or has loaded another model whose weights that checkpoint has replaced.
WeightsOrigin = Literal["unknown", "untrained", "trained", "checkpoint", "replaced"]
HalfDtype = Literal["bfloat16", "float16"]
CHECKPOINT_TRAIT = "the checkpoint"
WEIGHTS_TRAIT = "the digest of the checkpoint's files"


class Trait(NamedTuple):
    """One fact about a learner, such as ``Trait("labels", "label 0", "'negative'")``.

    A trait is compared only if both learners have one of that kind and name. A release that changes how a value is
    written must therefore change the name too, or stored runs would refuse their own learners.
    """

    kind: TraitKind
    name: str
    value: str

    @property
    def names_an_id(self) -> bool:
        """Whether the value is the name of one label or token."""
        return self.name.startswith(("label ", "token "))


class FrozenTensor(NamedTuple):
    """Identifies a frozen parameter or a persistent buffer. See :mod:`hf_diloco.storage.base_model.frozen`."""

    name: str
    shape: tuple[int, ...]
    dtype: str = ""
    digest: str = ""  # This covers the exact values. It is empty if the learner takes them from the run.
    signs: str = ""  # This digest covers the sign bits. It is empty for integers and quantized values.
    sample: str = ""  # A few values are given as fp32, in base64.
    rounded_to: tuple[HalfDtype, ...] = ()  # The values may have been rounded to these types.
