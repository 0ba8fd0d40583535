"""Lets a small model in a virtual run stand for a large one on accelerators."""

from dataclasses import dataclass, replace

from hf_diloco.core.settings import require
from hf_diloco.protocol.learner.copy_budget import BUS_BYTES_PER_SECOND
from hf_diloco.tools.simulate.merge_cost import SyncerCpu

_LORA_SHARE_PER_RANK = 0.0007  # on all linear layers of a Llama with about 1 B parameters


@dataclass(frozen=True)
class Costs:
    """The seconds that each stage takes for one parameter of the small model."""

    copy: float = 0.0  # to or from the accelerator
    coding: float = 0.0  # for a learner to encode an update, or to decode a merge
    update: float = 0.0  # for the syncer to check and add an update
    merge: float = 0.0  # for the rest of a merge


@dataclass(frozen=True)
class RealSize:
    """The number of trainable parameters that a model stands for, and the cores of the syncer that merges them.

    The learners announce this number in ``Hello.stands_for``, from which the protocol derives its fragments, windows,
    probes and copy rates. The simulation adds the time for transfers, copies and arithmetic, but not for the disk.
    """

    num_parameters: int
    num_syncer_cores: int = 16

    def __post_init__(self) -> None:
        require(self, "num_parameters", self.num_parameters >= 1, "at least 1")
        require(self, "num_syncer_cores", self.num_syncer_cores >= 1, "at least 1")

    def adapter(self, rank: int) -> RealSize:
        """Return the approximate size of a LoRA adapter for this model."""
        return replace(self, num_parameters=round(self.num_parameters * rank * _LORA_SHARE_PER_RANK))

    def costs(self, size_factor: float, wire_format: str, *, orthogonalizes: bool) -> Costs:
        """Return the costs that `hf-diloco plan` assumes, for a model that is ``size_factor`` times smaller."""
        cost = SyncerCpu(self.num_syncer_cores).cost(wire_format, orthogonalizes=orthogonalizes)
        return Costs(
            copy=size_factor * 4 / BUS_BYTES_PER_SECOND,
            coding=size_factor * cost.learner / 2,
            update=size_factor * cost.update,
            merge=size_factor * cost.step,
        )
