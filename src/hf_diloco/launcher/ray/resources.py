"""Computes the resources that each learner needs and checks whether a Ray cluster can provide them."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from hf_diloco.errors import ConfigError
from hf_diloco.launcher.accelerate_config import AccelerateConfig, config_of_each
from hf_diloco.launcher.backend import LaunchPlan
from hf_diloco.launcher.ray.options import RayOptions

Resources = Mapping[str, float]


@dataclass(frozen=True, kw_only=True)
class LearnerSpec:
    """A learner's processes and resources.

    Attributes:
        num_nodes: Number of distinct nodes.
        num_processes: Total number of ranks across all nodes.
        bundle: The Ray resources to reserve on each node.
        config: The learner's Accelerate config.
    """

    num_nodes: int
    num_processes: int
    bundle: dict[str, float]
    config: AccelerateConfig

    def __str__(self) -> str:
        return f"{self.num_nodes} x ({_describe(self.bundle)})"


def learner_specs(plan: LaunchPlan, backend: RayOptions, *, has_gpus: bool) -> list[LearnerSpec]:
    """Return the requirements of each learner.

    Raises:
        ConfigError: A config file is invalid, or the processes cannot be divided among the nodes.
    """
    return [_spec(plan, backend, config, has_gpus) for config in config_of_each(plan.num_learners, plan.config_files)]


def _spec(plan: LaunchPlan, backend: RayOptions, config: AccelerateConfig, has_gpus: bool) -> LearnerSpec:
    num_nodes = backend.nodes_per_learner if backend.nodes_per_learner > 1 else config.num_machines
    has_ranks = config.uses_torchrun or config.num_processes != 1
    num_processes = plan.num_processes or (config.require_num_processes() if has_ranks else num_nodes)
    if num_processes % num_nodes:
        raise ConfigError(
            f"A learner's {num_processes} processes cannot be divided evenly among {num_nodes} nodes. Set "
            f"--gpus-per-learner or --nproc-per-learner to a multiple of {num_nodes}."
        )
    bundle = {"CPU": (backend.cpus_per_learner or num_processes) // num_nodes or 1.0}
    if plan.gpus_per_learner or (plan.gpus_per_learner is None and has_gpus and not config.use_cpu):
        bundle["GPU"] = (plan.gpus_per_learner or num_processes) // num_nodes
    config = replace(config, use_cpu="GPU" not in bundle)
    return LearnerSpec(num_nodes=num_nodes, num_processes=num_processes, bundle=bundle, config=config)


def count_fitting(specs: Sequence[LearnerSpec], nodes: Sequence[Resources], available: Resources | None = None) -> int:
    """Estimate how many learners can run at once. Ray decides the actual placement.

    Args:
        specs: The requirements of each learner.
        nodes: The total resources of each node.
        available: The cluster resources that are not used by other jobs. If None, the cluster is assumed to be idle.
    """
    remaining = [dict(node) for node in nodes]
    unused = dict(available or {})
    num_fitting = 0
    for spec in specs:
        candidates = [node for node in remaining if _fits(spec.bundle, node)]
        if len(candidates) < spec.num_nodes or not (available is None or _fits(spec.bundle, unused, spec.num_nodes)):
            continue
        num_fitting += 1
        for node in candidates[: spec.num_nodes]:
            for name, amount in spec.bundle.items():
                node[name] -= amount
                unused[name] = unused.get(name, 0) - amount
    return num_fitting


def require_feasible(specs: Sequence[LearnerSpec], nodes: Sequence[Resources]) -> None:
    """Raise `ConfigError` if a learner needs more resources than the cluster has, even when it is idle."""
    for spec in specs:
        if not count_fitting([spec], nodes):
            offered = ", ".join(f"{count} x ({text})" for text, count in Counter(map(_describe, nodes)).items())
            raise ConfigError(
                f"A learner needs {spec}, but the Ray cluster's nodes are {offered}. Change --gpus-per-learner, "
                "--cpus-per-learner or --nodes-per-learner, or pass --wait-for-resources if nodes will be added."
            )


def _fits(bundle: Resources, resources: Resources, times: int = 1) -> bool:
    return all(resources.get(name, 0) >= times * amount for name, amount in bundle.items())


def _describe(resources: Resources) -> str:
    return ", ".join(f"{resources.get(name, 0):g} {name}" for name in ("GPU", "CPU"))
