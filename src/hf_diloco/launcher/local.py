"""The local backend, which runs all learners on this machine."""

import shlex
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import psutil

from hf_diloco.config import split_address
from hf_diloco.launcher.backend import LaunchPlan
from hf_diloco.launcher.commands import (
    CLI,
    Launcher,
    describe_devices,
    plan_launchers,
    shard_arguments,
    shared_environment,
    syncer_environment,
)
from hf_diloco.launcher.devices import names_of_gpus
from hf_diloco.launcher.epochs import epochs_option
from hf_diloco.launcher.instructions import dial_address, join_command
from hf_diloco.launcher.learner import as_variables, sharing_variable, start_learner
from hf_diloco.launcher.supervisor import SYNCER_GRACE_SECONDS, Supervisor
from hf_diloco.processes.child import Child
from hf_diloco.processes.save_markers import SaveMarkers
from hf_diloco.storage.run_directory import RunDirectory

_LOOPBACK = "127.0.0.1:0"


class LocalBackend:
    """Starts learners as child processes."""

    def supervisor(self, directory: RunDirectory, plan: LaunchPlan) -> LocalRun:
        """Assign this machine's devices to the learners, and return their supervisor."""
        gpus = [] if plan.gpus_per_learner == 0 else names_of_gpus()
        return LocalRun(
            directory,
            plan_launchers(plan.num_learners, plan.config_files, plan.num_processes, gpus, plan.gpus_per_learner),
            plan.script,
            grace_seconds=plan.shutdown_seconds,
            max_restarts=plan.max_restarts or 0,
            listen=plan.listen or _LOOPBACK,
            environment=plan.environment,
        )


class LocalRun(Supervisor):
    """Supervises a run on this machine.

    Args:
        directory: The run directory.
        launchers: One launcher for each learner.
        script: The training command and its arguments.
        grace_seconds: Time from SIGTERM to SIGKILL when learners are stopped.
        max_restarts: Maximum number of consecutive restarts of each learner without a merge in between.
        listen: Address of the syncer, as `host:port`.
        environment: Additional environment variables for the learners.
    """

    def __init__(
        self,
        directory: RunDirectory,
        launchers: Sequence[Launcher],
        script: list[str],
        *,
        grace_seconds: float = 30.0,
        max_restarts: int = 0,
        listen: str = _LOOPBACK,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(
            directory, len(launchers), grace_seconds=grace_seconds, max_restarts=max_restarts, listen=listen
        )
        self._launchers = launchers
        self._script = script
        self._environment = sharing_variable(script, len(launchers)) | shared_environment(launchers)
        self._environment |= environment or {}
        self._working_directory = Path.cwd()  # a caller of the Python API may change it while the run continues
        self._address = ""
        self._saved_marker = (directory.logs / ".saved").absolute()

    def around(self, learner_id: int) -> list[str]:
        """Return extra interpreter arguments that wrap the learner command. Overridden by `hf-diloco chaos`."""
        return []

    def start_learner(self, learner_id: int, log: Path, environment: dict[str, str]) -> Child:
        """Start a learner as a child process."""
        launcher = self._launchers[self.learner_ids.index(learner_id)]
        self._address = dial_address(environment["HF_DILOCO_SYNCER"])
        connection = as_variables(syncer=self._address, token_file=self.directory.token)
        connection |= as_variables(saved_marker=self._saved_marker)
        return start_learner(
            f"Learner {learner_id}",
            launcher,
            self._script,
            log,
            self._environment | environment | connection | launcher.environment,
            grace_seconds=self._grace_seconds,
            wrapper=self.around(learner_id),
            keeps_alive=self._stop_channels[:1],
            working_directory=self._working_directory,
        )

    def start_shard(self, index: int, log: Path, address: str) -> Child:
        """Start a syncer shard as a child process."""
        arguments = shard_arguments(
            dial_address(address), index, self.directory.path, split_address(address)[0], **self._factories
        )
        return Child(
            f"Syncer shard {index}",
            [sys.executable, *CLI, *arguments, "--token-file", str(self.directory.token)],
            log,
            syncer_environment() | as_variables(transport=self._transport),
            grace_seconds=SYNCER_GRACE_SECONDS,
            waits_for_work=True,
            stop_channel=self._stop_channels[index],
        )

    def stop_all(self) -> None:
        """Stop all processes, and check that one of the scripts has saved the final model if others have missed it."""
        super().stop_all()
        self.missed_save = SaveMarkers(self._saved_marker).take_problem()

    def describe_learners(self) -> str:
        """Describe the learners' processes and devices."""
        learners = f"{len(self._launchers)} learners" if len(self._launchers) > 1 else "1 learner"
        return f"Starting {learners}: {describe_devices(self._launchers)}."

    def restart_command(self, learner_id: int) -> str:
        """Return the `hf-diloco join` command that restarts a learner on the same devices."""
        launcher = self._launchers[self.learner_ids.index(learner_id)]
        devices = " ".join(f"{name}={shlex.quote(value)}" for name, value in launcher.environment.items())
        options = ["--learner-id", str(learner_id), "--nproc-per-learner", str(launcher.num_processes)]
        if len(launcher.gpus) > launcher.num_processes:
            options += ["--gpus-per-learner", str(len(launcher.gpus))]
        options += epochs_option(self.directory)
        if launcher.config.path and not launcher.config.is_saved:
            options += ["--accelerate-config", str(launcher.config.path)]
        return f"{devices} {join_command(self._address, str(self.directory.token), [*options, *self._script])}"

    def processes(self) -> dict[int | None, list[psutil.Process]]:
        """Map each learner id to its running processes, oldest first. Syncer processes use the key None."""
        found: dict[int | None, list[psutil.Process]] = {}
        for key, worker in [*((None, one) for one in (self.syncer, *self.shards)), *self.learners_by_id.items()]:
            if worker and isinstance(worker.process, Child):
                found.setdefault(key, []).extend(worker.process.processes())
        return found
