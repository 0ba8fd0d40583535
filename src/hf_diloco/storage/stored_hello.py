"""What a run stores of its first learner. The ``Hello`` message itself is never stored, so it can change freely."""

from dataclasses import dataclass, field, fields

from hf_diloco.core.fragments import Additions
from hf_diloco.core.scalars import plain
from hf_diloco.protocol.data_records import DataSpec
from hf_diloco.protocol.messages import DescribesLearner, Hello
from hf_diloco.protocol.recipe_batch import RecipePosition
from hf_diloco.protocol.schedule import StepSpec, TrainingSpec
from hf_diloco.protocol.traits import FrozenTensor, Trait, WeightsOrigin


@dataclass(frozen=True, kw_only=True)
class StoredHello(DescribesLearner):
    """The fields of ``Hello`` that describe the run. To store another one, repeat it here with a default."""

    incarnation: str
    library_version: str
    shapes: tuple[tuple[str, tuple[int, ...]], ...]
    additions: Additions = ()  # These and `shapes` grow with the run's layout.
    adapters: tuple[str, ...] = ()
    stands_for: int = 0
    constants_digest: str
    frozen: tuple[FrozenTensor, ...] | None = None
    weights_digest: str = ""
    weights_origin: WeightsOrigin = "unknown"
    traits: tuple[Trait, ...] = ()
    total_steps: int | None
    steps_from_epochs: bool = False
    num_shards: int | None
    data: DataSpec | None = None
    why_undivided: str = ""
    resumed_at: int = 0
    recipe_position: RecipePosition | None = None
    training: TrainingSpec | None = None
    step: StepSpec = field(default_factory=StepSpec)

    @classmethod
    def of(cls, hello: Hello) -> StoredHello:
        """Copy the stored fields from a message."""
        return cls(**{item.name: plain(getattr(hello, item.name)) for item in fields(cls)})
