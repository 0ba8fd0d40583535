"""Computes the resources that each learner needs and checks whether a Ray cluster can provide them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from hf_diloco.errors import ConfigError
from hf_diloco.launcher.backend import LaunchPlan
from hf_diloco.launcher.commands import config_file_of_each, processes_of, read_accelerate_config
from hf_diloco.launcher.config_file import read_config_file
from hf_diloco.launcher.ray.options import RayOptions

Resources = Mapping[str, float]


@dataclass(frozen=True, kw_only=True)
class LearnerSpec:
    """A learner's processes and resources.

    Attributes:
        num_nodes: Number of distinct nodes.
        num_processes: Total number of ranks across all nodes.
        bundle: The Ray resources to reserve on each node.
        config: The content of the Accelerate config file, since the file itself may not exist on the nodes.
    """

    num_nodes: int
    num_processes: int
    bundle: dict[str, float]
    config: str | None

    def __str__(self) -> str:
        return f"{self.num_nodes} x ({_describe(self.bundle)})"


def learner_specs(plan: LaunchPlan, backend: RayOptions, *, has_gpus: bool) -> list[LearnerSpec]:
    """Return the requirements of each learner.

    Raises:
        ConfigError: A config file is invalid, or the processes cannot be divided among the nodes.
    """
    return [_spec(plan, backend, path, has_gpus) for path in config_file_of_each(plan.num_learners, plan.config_files)]


def _spec(plan: LaunchPlan, backend: RayOptions, config_file: Path | None, has_gpus: bool) -> LearnerSpec:
    config = read_accelerate_config(config_file)
    num_nodes = backend.nodes_per_learner if backend.nodes_per_learner > 1 else max(config.num_machines or 1, 1)
    num_processes = plan.num_processes or (processes_of(config, config_file) if config_file else num_nodes)
    if num_processes % num_nodes:
        raise ConfigError(
            f"A learner's {num_processes} processes cannot be divided evenly among {num_nodes} nodes. Set "
            f"--gpus-per-learner or --nproc-per-learner to a multiple of {num_nodes}."
        )
    bundle = {"CPU": (backend.cpus_per_learner or num_processes) // num_nodes or 1.0}
    if plan.gpus_per_learner or (plan.gpus_per_learner is None and has_gpus and not config.use_cpu):
        bundle["GPU"] = (plan.gpus_per_learner or num_processes) // num_nodes
    text = read_config_file(config_file).to_text() if config_file else None
    return LearnerSpec(num_nodes=num_nodes, num_processes=num_processes, bundle=bundle, config=text)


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
