"""The public entry point of the Ray backend."""

import importlib.util
from dataclasses import dataclass

from hf_diloco.config import split_address
from hf_diloco.errors import ConfigError
from hf_diloco.launcher.backend import LaunchPlan
from hf_diloco.launcher.ray.options import RayOptions
from hf_diloco.launcher.supervisor import Supervisor
from hf_diloco.links.port.tls import is_loopback
from hf_diloco.storage.run_directory import RunDirectory


@dataclass(frozen=True, kw_only=True)
class RayBackend(RayOptions):
    """Runs learners and syncer shards on an existing Ray cluster. Pass it as `Run(..., backend=RayBackend())`.

    Start the run on a node of the cluster, usually the head node. The syncer runs on that node. Keep the run directory
    on persistent storage so that it is not lost if that node fails. hf-diloco must be installed on every node. Learners
    start as resources become available, and are rescheduled on other nodes after a node failure.

    If you have called `ray.init()`, the run uses that connection and its runtime environment.

    Run directories, tokens, private keys and files of credentials, such as `.env`, `.netrc` and `.aws`, are not
    uploaded. Learners receive the run's token over Ray's own connections, as well as `env` and the variables that start
    with `HF_DILOCO_`, except those for threads and kernels. When the run ends, files that the script wrote to relative
    paths are copied back from the nodes that are still up, except for checkpoints. Files that they would overwrite are
    moved to `RUN_DIR/replaced`. A syncer shard survives the loss of its node only if the run directory is on shared
    storage.

    Args:
        address: The cluster's `host:port`. Defaults to `RAY_ADDRESS`, or the cluster that this node belongs to.
        nodes_per_learner: Number of nodes that each learner's processes are divided among.
        cpus_per_learner: CPUs to reserve for each learner. Defaults to one per process.
        wait_for_resources: Whether to wait for new nodes (autoscaling) if the current ones are too small for a learner.
        upload: Whether to upload the working directory to the nodes. Disable this if it exists at the same path on
            all nodes, or when using `ray job submit --working-dir`.

    Raises:
        ConfigError: A value is out of range.
    """

    def supervisor(self, directory: RunDirectory, plan: LaunchPlan) -> Supervisor:
        """Connect to the cluster and check that the learners fit on it. Called by `Run`."""
        if plan.listen and is_loopback(split_address(plan.listen, any_port=True)[0]):
            raise ConfigError(f"Other Ray nodes cannot reach --listen {plan.listen}. Omit it, or use 0.0.0.0:29600.")
        if importlib.util.find_spec("ray") is None:
            raise ConfigError("The Ray backend requires Ray. Install hf-diloco's `ray` extra, or run: pip install ray")
        from hf_diloco.launcher.ray.run import RayRun

        return RayRun(directory, plan, self)
