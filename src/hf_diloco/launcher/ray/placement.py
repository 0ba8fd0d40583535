"""Ray scheduling strategies for learners and syncer shards."""

from pathlib import Path
from typing import Any, Protocol

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy, PlacementGroupSchedulingStrategy

from hf_diloco.launcher.ray.resources import LearnerSpec


class Placement(Protocol):
    """Interface for choosing the nodes on which the Ray actors of a learner or syncer shard are scheduled."""

    def actor_options(self) -> list[dict[str, Any]]:
        """Return the Ray actor options for each node that the command runs on."""

    def remember(self, hosts: list[str]) -> None:
        """Record the hosts on which the actors were scheduled."""

    def release(self) -> None:
        """Release the reserved cluster resources."""


class LearnerPlacement:
    """Reserves a learner's nodes in a Ray placement group, so that the reservation persists across restarts."""

    def __init__(self, spec: LearnerSpec) -> None:
        self._spec = spec
        self._group = ray.util.placement_group([spec.bundle] * spec.num_nodes, strategy="STRICT_SPREAD")

    def actor_options(self) -> list[dict[str, Any]]:
        """Return actor options that schedule one actor in each bundle of the placement group."""
        resources = {"num_cpus": self._spec.bundle["CPU"], "num_gpus": self._spec.bundle.get("GPU", 0)}
        strategies = [PlacementGroupSchedulingStrategy(self._group, index) for index in range(self._spec.num_nodes)]
        return [{**resources, "scheduling_strategy": strategy} for strategy in strategies]

    def remember(self, hosts: list[str]) -> None:
        """Do nothing, since the placement group already tracks its nodes and Ray replaces any that fail."""

    def release(self) -> None:
        """Remove the placement group."""
        ray.util.remove_placement_group(self._group)


class ShardPlacement:
    """Spreads syncer shards across nodes, and schedules a restarted or resumed shard on the node that has its files.

    Shards do not reserve CPUs, so they can be restarted even when the learners occupy the whole cluster.

    Args:
        index: The shard's index. Shard 0 is the syncer on this node.
        run_dir: The run directory, which stores the address of the shard's node.
    """

    def __init__(self, index: int, run_dir: Path) -> None:
        self._index = index
        self._record = run_dir / f"shard-{index}.node"

    def actor_options(self) -> list[dict[str, Any]]:
        """Return actor options that pin the shard to its previous node, or else to a new one (CPU-only nodes first)."""
        own_id = ray.get_runtime_context().get_node_id()  # Ray's SPREAD strategy would not account for shard 0 here
        nodes = [node for node in ray.nodes() if node["Alive"]]
        nodes.sort(key=lambda node: (node["NodeID"] != own_id, "GPU" in node["Resources"], node["NodeID"]))
        recorded = (node for host in self._hosts() for node in nodes if node["NodeManagerAddress"] == host)
        node = next(recorded, nodes[self._index % len(nodes)])
        # With a soft affinity, Ray places an actor that reserves no resources on a random node.
        return [{"num_cpus": 0, "scheduling_strategy": NodeAffinitySchedulingStrategy(node["NodeID"], soft=False)}]

    def remember(self, hosts: list[str]) -> None:
        """Record the shard's node. Earlier nodes keep priority because they may have the only copy of its files."""
        if hosts[0] not in self._hosts():
            self._record.write_text("\n".join([*self._hosts(), hosts[0]]), encoding="utf-8")

    def release(self) -> None:
        """Do nothing, since shards do not reserve resources."""

    def _hosts(self) -> list[str]:
        return self._record.read_text(encoding="utf-8").split() if self._record.exists() else []
