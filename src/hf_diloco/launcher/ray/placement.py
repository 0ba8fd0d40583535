"""The scheduling requests for learners and syncer shards."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Protocol

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy, PlacementGroupSchedulingStrategy

from hf_diloco.launcher.ray.resources import LearnerSpec


class Placement(Protocol):
    """Tells Ray where the actors of one process may run."""

    def actor_options(self) -> list[dict[str, Any]]:
        """Return the options of one actor per node."""

    def remember(self, hosts: list[str]) -> None:
        """Record where the actors were placed."""

    def release(self) -> None:
        """Return reserved resources to the cluster."""


class LearnerPlacement:
    """A placement group, which keeps a learner's nodes across restarts. Ray replaces the nodes that fail."""

    def __init__(self, spec: LearnerSpec) -> None:
        self._spec = spec
        self._group = ray.util.placement_group([spec.bundle] * spec.num_nodes, strategy="STRICT_SPREAD")

    def actor_options(self) -> list[dict[str, Any]]:
        """Place one actor in each bundle."""
        resources = {"num_cpus": self._spec.bundle["CPU"], "num_gpus": self._spec.bundle.get("GPU", 0)}
        strategies = [PlacementGroupSchedulingStrategy(self._group, index) for index in range(self._spec.num_nodes)]
        return [{**resources, "scheduling_strategy": strategy} for strategy in strategies]

    def remember(self, hosts: list[str]) -> None:
        """Do nothing: the placement group keeps the nodes."""

    def release(self) -> None:
        """Remove the placement group."""
        ray.util.remove_placement_group(self._group)


class ShardPlacement:
    """Gives shards distinct nodes, and returns a restarted or resumed shard to the node that has its files.

    A shard reserves no CPU, so learners that fill the cluster cannot block its restart.

    Args:
        index: The shard's index. Shard 0 is the syncer on this node.
        run_dir: The run directory, which stores the address of the shard's node.
    """

    def __init__(self, index: int, run_dir: Path) -> None:
        self._index = index
        self._record = run_dir / f"shard-{index}.node"

    def actor_options(self) -> list[dict[str, Any]]:
        """Prefer the recorded node, and then nodes without GPUs. Ray's SPREAD would not account for shard 0."""
        own_id = ray.get_runtime_context().get_node_id()
        nodes = [node for node in ray.nodes() if node["Alive"]]
        nodes.sort(key=lambda node: (node["NodeID"] != own_id, "GPU" in node["Resources"], node["NodeID"]))
        recorded = (node for host in self._hosts() for node in nodes if node["NodeManagerAddress"] == host)
        node = next(recorded, nodes[self._index % len(nodes)])
        # With a soft affinity, Ray places an actor that reserves no resources on a random node.
        return [{"num_cpus": 0, "scheduling_strategy": NodeAffinitySchedulingStrategy(node["NodeID"], soft=False)}]

    def remember(self, hosts: list[str]) -> None:
        """Record the shard's node. An earlier node stays preferred, because it may hold the only copy."""
        if hosts[0] not in self._hosts():
            self._record.write_text("\n".join([*self._hosts(), hosts[0]]), encoding="utf-8")

    def release(self) -> None:
        """Do nothing: a shard reserves no resources."""

    def _hosts(self) -> list[str]:
        return self._record.read_text(encoding="utf-8").split() if self._record.exists() else []
