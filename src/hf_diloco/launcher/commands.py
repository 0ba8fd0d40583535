"""Builds the command line and the environment of each process of a run."""

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from hf_diloco.cgroups import num_cores
from hf_diloco.errors import ConfigError
from hf_diloco.launcher.accelerate_config import AccelerateConfig, config_of_each
from hf_diloco.launcher.devices import visibility_variable
from hf_diloco.links.port.route import join_address
from hf_diloco.processes.guard import STANDBY
from hf_diloco.processes.target import NO_ATTACH, RUNNER, Target
from hf_diloco.processes.tree import ACCELERATE_LAUNCH

CLI = ("-m", "hf_diloco.cli.main")

# Set by an enclosing torchrun, MPI or Slurm job. Each learner has its own process group and must not inherit them.
_OUTER_JOB = (
    "RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_SIZE", "LOCAL_WORLD_SIZE", "GROUP_RANK", "GROUP_WORLD_SIZE", "ROLE_RANK",
    "ROLE_WORLD_SIZE", "ROLE_NAME", "NODE_RANK", "MASTER_ADDR", "MASTER_PORT", "MPI_LOCALNRANKS", "MPI_LOCALRANKID",
    "SLURM_PROCID", "SLURM_LOCALID", "SLURM_NODEID", "SLURM_NTASKS", "SLURM_NPROCS", "SLURM_TASKS_PER_NODE",
    "SLURM_NTASKS_PER_NODE", "SLURM_STEP_NUM_TASKS", "SLURM_STEP_TASKS_PER_NODE", "SLURM_GTIDS",
)  # fmt: skip
_OUTER_PREFIXES = (
    "TORCHELASTIC_", "PET_", "OMPI_COMM_WORLD_", "MV2_COMM_WORLD_", "PMI_", "PMIX_", "PALS_",
)  # fmt: skip
# These belong to another run, or to the learner that this process is part of. All other settings are inherited.
_OTHER_RUN = (
    "HF_DILOCO_SYNCER", "HF_DILOCO_LEARNER_ID", "HF_DILOCO_TOKEN", "HF_DILOCO_TOKEN_FILE", "HF_DILOCO_NUM_RANKS",
    "HF_DILOCO_LIFECYCLE_FILE", "HF_DILOCO_TURN_HOLDER", "HF_DILOCO_OWN_ARGUMENTS",
)  # fmt: skip
_SYNCER_ONLY = ("HF_DILOCO_SYNCER_SECRET", "HF_DILOCO_SYNCER_SECRET_FILE")


@dataclass(frozen=True, kw_only=True)
class Launcher:
    """Launch settings for one learner: its Accelerate config, process count and devices.

    Args:
        config: The learner's Accelerate config.
        num_processes: Number of ranks.
        gpus: The ids of the learner's GPUs. Empty if it trains on the CPU.
    """

    config: AccelerateConfig
    num_processes: int
    gpus: tuple[str, ...]

    def command(self, script: Sequence[str], options: Sequence[str] = (), *, module: str = RUNNER) -> list[str]:
        """Return the Python interpreter arguments that run `script`, passing `options` to `accelerate launch`."""
        runner = ["-m", module, *script]
        if self.is_plain:
            return runner
        return ["-m", ACCELERATE_LAUNCH, "--quiet", *self.accelerate_options, *options, *runner]

    def standby_command(self, script: Sequence[str]) -> list[str] | None:
        """Return the interpreter arguments of a standby process, or None if `torchrun` starts the learner's ranks."""
        return None if self.num_processes > 1 or self.config.uses_torchrun else self.command(script, module=STANDBY)

    @property
    def is_plain(self) -> bool:
        """Whether the learner can be started without `accelerate launch`, which makes restarts faster."""
        return self.config.path is None and self.num_processes == 1

    @property
    def accelerate_options(self) -> list[str]:
        """Command-line options to pass to `accelerate launch`."""
        options = ["--main_process_port", "0", "--num_processes", str(self.num_processes), "--num_machines", "1"]
        if self.num_processes > 1 and not self.config.uses_torchrun:
            options.append("--multi_gpu")  # also starts several processes on the CPU
        return [*options, "--config_file", self.config.file_for_accelerate()]

    @property
    def environment(self) -> dict[str, str]:
        """The environment variables that select the learner's devices."""
        if self.gpus:
            return {visibility_variable(): ",".join(self.gpus)}
        return {"ACCELERATE_USE_CPU": "true"}  # --cpu would start only one process


def training_command(argv: Sequence[str | os.PathLike[str]], *, attach: bool = True) -> list[str]:
    """Convert a training command to script runner arguments. Raise `ConfigError` if the program does not exist."""
    command = [str(word) for word in argv]
    Target.parse(command)
    return command if attach else [NO_ATTACH, *command]


def plan_launchers(
    num_learners: int,
    config_files: Sequence[Path],
    nproc_per_learner: int | None,
    gpus: Sequence[str],
    gpus_per_learner: int | None = None,
) -> list[Launcher]:
    """Return a launcher for each learner on this machine. GPUs are assigned round-robin.

    Args:
        num_learners: Number of learners.
        config_files: Accelerate config files in learner order. See `config_of_each`.
        nproc_per_learner: Processes per learner. Defaults to those that `accelerate launch` would start.
        gpus: This machine's devices.
        gpus_per_learner: GPUs per learner, at least one per process. Use more for a model with a `device_map`.

    Raises:
        ConfigError: A file is invalid, or a learner needs more GPUs than the machine has.
    """
    if (gpus_per_learner or 0) > len(gpus):
        raise ConfigError(
            f"--gpus-per-learner is {gpus_per_learner}, but torch finds {len(gpus)} on this machine. Lower it, or "
            "check the driver and CUDA_VISIBLE_DEVICES."
        )
    launchers: list[Launcher] = []
    for config in config_of_each(num_learners, config_files):
        num_processes = nproc_per_learner or _processes_of(config)
        uses_gpus = bool(gpus_per_learner or (gpus and not config.use_cpu))
        num_gpus = max(num_processes, gpus_per_learner or 0) if uses_gpus else 0
        allowed = _allowed_gpus(config, gpus)
        if num_gpus > len(allowed):
            source = f" (num_processes in {config.path})" if config.path and not nproc_per_learner else ""
            limit = "this machine has" if len(allowed) == len(gpus) else f"gpu_ids in {config.path} selects"
            raise ConfigError(
                f"A learner with {num_processes} processes{source} needs as many GPUs; {limit} {len(allowed)}. Use "
                f"--nproc-per-learner {len(allowed)} or less."
            )
        if config.is_saved and not nproc_per_learner and num_gpus > 1 and num_learners * num_gpus > len(gpus):
            raise ConfigError(
                f"{config.path} has num_processes: {num_processes}, but this machine does not have as many GPUs for "
                f"each of {num_learners} learners. Pass --gpus-per-learner {max(len(gpus) // num_learners, 1)}, or "
                "another file with --accelerate-config."
            )
        # The learners that have the same choice of GPUs take turns.
        first = sum(len(other.gpus) for other in launchers if other.config.gpu_ids == config.gpu_ids)
        chosen = tuple(allowed[(first + index) % len(allowed)] for index in range(num_gpus))
        config = replace(config, use_cpu=not uses_gpus)
        launchers.append(Launcher(config=config, num_processes=num_processes, gpus=chosen))
    return launchers


def _processes_of(config: AccelerateConfig) -> int:
    num_processes = config.require_num_processes()
    if config.num_machines > 1:
        raise ConfigError(
            f"{config.path} has num_machines: {config.num_machines}, but this command starts learners on one machine. "
            f"Pass --nproc-per-learner {max(num_processes // config.num_machines, 1)} for such a learner, or start a "
            "multi-node learner with `accelerate launch` on each of its nodes."
        )
    return num_processes


def _allowed_gpus(config: AccelerateConfig, gpus: Sequence[str]) -> Sequence[str]:
    """Return the GPUs that the learners with this config take, in order."""
    selected = [gpu for gpu in config.gpu_ids if gpu in gpus]
    if config.is_saved:  # it was written for one job, so further learners may need the other GPUs
        return [*selected, *(gpu for gpu in gpus if gpu not in selected)]
    return selected or config.gpu_ids or gpus


def describe_devices(launchers: Sequence[Launcher]) -> str:
    """Summarize the learner processes and devices, for example "4 processes sharing GPU 0, 1"."""
    gpus = [gpu for launcher in launchers for gpu in launcher.gpus]
    distinct = list(dict.fromkeys(gpus))
    num_on_gpus = sum(launcher.num_processes for launcher in launchers if launcher.gpus)
    places = {
        f"{'sharing' if len(distinct) < len(gpus) else 'on'} GPU {', '.join(distinct)}": num_on_gpus,
        "on the CPU": sum(launcher.num_processes for launcher in launchers) - num_on_gpus,
    }
    text = " and ".join(f"{count} process{'es' * (count > 1)} {place}" for place, count in places.items() if count)
    config = launchers[0].config
    return f"{text}, with the settings in {config.path}" if config.is_saved else text


def clean_environment() -> dict[str, str]:
    """Return the current environment without the syncer's secret and the variables of an enclosing job or run."""
    return {
        name: value
        for name, value in os.environ.items()
        if name not in (*_OUTER_JOB, *_OTHER_RUN, *_SYNCER_ONLY) and not name.startswith(_OUTER_PREFIXES)
    }


def shared_environment(launchers: Sequence[Launcher]) -> dict[str, str]:
    """Return the environment for local learners, with the CPU cores divided evenly among their processes."""
    num_processes = sum(launcher.num_processes for launcher in launchers)
    shared = {**clean_environment(), "PYTHONUNBUFFERED": "1"}
    shared.setdefault("OMP_NUM_THREADS", str(max(1, num_cores() // num_processes)))
    return shared


def syncer_environment() -> dict[str, str]:
    """Return the environment for a syncer process. Disables OpenMP busy-waiting, which would slow down learners."""
    secret = {name: os.environ[name] for name in _SYNCER_ONLY if name in os.environ}
    return {"OMP_WAIT_POLICY": "PASSIVE", **clean_environment(), **secret, "PYTHONUNBUFFERED": "1"}


def shard_arguments(address: str, index: int, run_dir: Path, host: str, **factories: str) -> list[str]:
    """Return the `hf-diloco` arguments that start a syncer shard on `host` and connect it to `address`."""
    options = {"index": index, "shard_dir": run_dir / "shards" / str(index), "listen": join_address(host, 0)}
    return ["shard", address, *as_flags(options), *as_flags(factories)]


def as_flags(settings: Mapping[str, Any]) -> list[str]:
    """Convert settings to command-line options."""
    return [word for name, value in settings.items() for word in (f"--{name.replace('_', '-')}", str(value))]
