"""Supervises a run whose learners and syncer shards are placed by Ray."""

import contextlib
import os
import queue
from pathlib import Path
from typing import Any

import ray

from hf_diloco.config import choose_transport, read_secret_file
from hf_diloco.launcher.backend import LaunchPlan
from hf_diloco.launcher.commands import CLI, clean_environment, shard_arguments
from hf_diloco.launcher.instructions import dial_address
from hf_diloco.launcher.learner import as_variables, sharing_variable
from hf_diloco.launcher.ray.agent import Endpoint
from hf_diloco.launcher.ray.collector import Collector
from hf_diloco.launcher.ray.connection import connected
from hf_diloco.launcher.ray.options import RayOptions
from hf_diloco.launcher.ray.outputs import Workspace
from hf_diloco.launcher.ray.placement import LearnerPlacement, ShardPlacement
from hf_diloco.launcher.ray.process import RayProcess
from hf_diloco.launcher.ray.resources import count_fitting, learner_specs, require_feasible
from hf_diloco.launcher.supervisor import SYNCER_GRACE_SECONDS, Supervisor
from hf_diloco.launcher.worker import DEFAULT_MAX_RESTARTS
from hf_diloco.links.port.route import join_address
from hf_diloco.processes.target import Target
from hf_diloco.storage.run_directory import RunDirectory

_HOST_SETTINGS = ("HF_DILOCO_KERNELS", "HF_DILOCO_LEARNER_THREADS", "HF_DILOCO_SYNCER_THREADS")  # each node has its own


class RayRun(Supervisor):
    """Supervises a run on a Ray cluster. The syncer always runs on this node, so that its address never changes.

    Raises:
        ConfigError: The cluster is unreachable or does not have enough resources for a learner.
    """

    def __init__(self, directory: RunDirectory, plan: LaunchPlan, backend: RayOptions) -> None:
        with contextlib.ExitStack() as stack:
            stack.enter_context(connected(backend, directory.path))
            nodes = [node["Resources"] for node in ray.nodes() if node["Alive"]]
            self._specs = learner_specs(plan, backend, has_gpus=any(node.get("GPU") for node in nodes))
            if not backend.wait_for_resources:
                require_feasible(self._specs, nodes)
            self._connection = stack.pop_all()
        self._host = ray.util.get_node_ip_address()
        super().__init__(
            directory,
            plan.num_learners,
            grace_seconds=plan.shutdown_seconds,
            max_restarts=DEFAULT_MAX_RESTARTS if plan.max_restarts is None else plan.max_restarts,
            listen=plan.listen or join_address(self._host, 0),
        )
        self.num_startable_learners = count_fitting(self._specs, nodes, ray.available_resources())
        is_uploaded = bool(ray.get_runtime_context().runtime_env.get("working_dir"))
        self._working_directory = None if is_uploaded else Path.cwd()
        # Under `ray job submit`, the working directory of this process is temporary as well.
        self._destination = Path.cwd() if backend.upload else directory.path / "outputs"
        self._workspaces: list[Workspace] = []  # one for each start of a learner on a node
        self._script = _relative_to_working_directory(plan.script)
        self._environment = sharing_variable(plan.script, plan.num_learners) | _settings() | plan.environment
        self._placements: queue.SimpleQueue[str] = queue.SimpleQueue()

    def start_learner(self, learner_id: int, log: Path, environment: dict[str, str]) -> RayProcess:
        """Request a placement group, and start the learner when it is ready."""
        spec = self._specs[self.learner_ids.index(learner_id)]
        address = dial_address(environment["HF_DILOCO_SYNCER"], self._host)
        environment = self._common() | self._environment | environment | as_variables(syncer=address)

        def start(agent: Any, node_rank: int, main: Endpoint) -> Any:
            return agent.start_learner.remote(spec, self._script, environment, self._working_directory, node_rank, main)

        name = f"Learner {learner_id}"
        placement = LearnerPlacement(spec)
        return RayProcess(
            name,
            log,
            placement,
            start,
            grace_seconds=self._grace_seconds,
            report=self._placements.put,
            on_started=self._workspaces.append,
        )

    def start_shard(self, index: int, log: Path, address: str) -> RayProcess:
        """Start a syncer shard, which stores its files on its own node under the same path as the run directory."""

        def start(agent: Any, _node_rank: int, node: Endpoint) -> Any:
            arguments = shard_arguments(
                dial_address(address, self._host), index, self.directory.path, node[0], **self._factories
            )
            return agent.start_shard.remote([*CLI, *arguments], self._common())

        name = f"Syncer shard {index}"
        placement = ShardPlacement(index, self.directory.path)
        return RayProcess(name, log, placement, start, grace_seconds=SYNCER_GRACE_SECONDS, report=self._placements.put)

    def describe_learners(self) -> str:
        """Return a message that describes the resources requested from Ray."""
        lines = [f"Requesting {' or '.join(dict.fromkeys(map(str, self._specs)))} from Ray for each learner."]
        if self._specs[0].config.is_saved:
            lines.append(f"The learners have the settings in {self._specs[0].config.path}.")
        if self.num_startable_learners < len(self._specs):
            lines.append(
                f"The cluster has room for {self.num_startable_learners} of {len(self._specs)} learners. The rest "
                "start when resources become available."
            )
        if self._working_directory is None:
            lines.append(
                "Learners run in a temporary copy of the working directory. The files that they write there are "
                f"copied to {self._destination} at the end, except checkpoints. To keep those, use an absolute "
                "output_dir on shared storage."
            )
        return "\n".join(lines)

    def check(self) -> None:
        """Report the nodes on which Ray has started processes, then run the checks of the base class."""
        while not self._placements.empty():
            self.reporter.message(self._placements.get())
        super().check()

    def stop_all(self) -> None:
        """Stop all processes, collect the learners' files and disconnect from the cluster."""
        with self._connection:
            super().stop_all()
            if self._working_directory is None and self._workspaces:
                self._collect_outputs()

    def _collect_outputs(self) -> None:
        latest_first = sorted(self._workspaces, key=lambda one: -one.started_ns)
        first_of_node = {one.node_id: one for one in latest_first}
        num_requests = self._num_stop_requests
        collector = Collector(self.directory.path, self.reporter, lambda: self._num_stop_requests > num_requests)
        collector.collect(list(first_of_node.values()), self._destination)
        self.lacks_outputs = collector.has_failed

    def _common(self) -> dict[str, str]:
        """Return the variables that every remote process needs: the auth token and the transport."""
        # Pass these as a call argument, because runtime environments are visible in Ray's dashboard and logs.
        return as_variables(token=read_secret_file(self.directory.token), transport=choose_transport(self._transport))


def _settings() -> dict[str, str]:
    """Return the `HF_DILOCO_*` variables of this process that apply to learners on other nodes."""
    ours = {name: value for name, value in clean_environment().items() if name.startswith("HF_DILOCO_")}
    return {name: value for name, value in ours.items() if name not in _HOST_SETTINGS}


def _relative_to_working_directory(script: list[str]) -> list[str]:
    """Make the script path relative to the working directory, so that it is also valid on the Ray nodes."""
    index = len(script) - len(Target.parse(script).arguments) - 1
    if not Path(script[index]).is_relative_to(Path.cwd()):
        return script
    return [*script[:index], os.path.relpath(script[index]), *script[index + 1 :]]
