"""Options of the Ray backend. See `RayBackend` for their documentation."""

from dataclasses import dataclass

from hf_diloco.launcher.backend import require_count


@dataclass(frozen=True, kw_only=True)
class RayOptions:
    """The cluster to use and the resources to request from it."""

    address: str | None = None
    nodes_per_learner: int = 1
    cpus_per_learner: int | None = None
    wait_for_resources: bool = False
    upload: bool = True

    def __post_init__(self) -> None:
        require_count("nodes_per_learner", self.nodes_per_learner, 1)
        if self.cpus_per_learner is not None:
            require_count("cpus_per_learner", self.cpus_per_learner, self.nodes_per_learner)
