"""Interface for backends that start the learners of a `Run`."""

from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from hf_diloco.errors import ConfigError, Setting
from hf_diloco.launcher.job_options import JobOptions
from hf_diloco.launcher.supervisor import Supervisor
from hf_diloco.storage.run_directory import RunDirectory


@dataclass(frozen=True, kw_only=True)
class LaunchPlan(JobOptions):
    """The options of a `Run`, with what its learners execute. Raises `ConfigError` if a value is invalid."""

    num_learners: int
    script: list[str]
    config_files: list[Path]
    environment: dict[str, str]

    def __post_init__(self) -> None:
        require_count("num_learners", self.num_learners, 1)
        for name, minimum in (("nproc_per_learner", 1), ("gpus_per_learner", 0), ("max_restarts", 0)):
            if getattr(self, name) is not None:
                require_count(name, getattr(self, name), minimum)
        if self.gpus_per_learner and self.gpus_per_learner % (self.nproc_per_learner or 1):
            raise ConfigError(
                f"--gpus-per-learner {self.gpus_per_learner} is not a multiple of --nproc-per-learner "
                f"{self.nproc_per_learner}. For one process on each GPU, pass only one of the two."
            )

    @property
    def num_processes(self) -> int | None:
        """Number of processes per learner, or None to use the value from the Accelerate config files."""
        return self.nproc_per_learner or self.gpus_per_learner or None


class Backend(Protocol):
    """Decides where the learners of a run are started."""

    def supervisor(self, directory: RunDirectory, plan: LaunchPlan) -> Supervisor:
        """Check that the requested resources are available, and create a supervisor without starting it."""


def require_count(name: str, value: object, minimum: int) -> None:
    """Raise `ConfigError` unless `value` is an integer of at least `minimum`."""
    if isinstance(value, bool) or not isinstance(value, int) or value < minimum:
        raise ConfigError(Setting(name, value), f" must be an integer of at least {minimum}.")
