"""Builds the command line and the environment of each process of a run."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from hf_diloco.errors import ConfigError
from hf_diloco.launcher.config_file import file_for_accelerate, read_config_file
from hf_diloco.launcher.devices import visibility_variable
from hf_diloco.links.port.route import join_address
from hf_diloco.processes.guard import STANDBY
from hf_diloco.processes.target import NO_ATTACH, RUNNER, Target
from hf_diloco.processes.tree import ACCELERATE_LAUNCH

CLI = ("-m", "hf_diloco.cli.main")
_ONE_PROCESS = ("NO", "MULTI_CPU")  # for these, Accelerate starts one process regardless of num_processes
_DRAIN_FRACTION = 1 / 3  # of the shutdown period; the rest is for finishing the step and saving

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
    "HF_DILOCO_LIFECYCLE_FILE", "HF_DILOCO_TURN_HOLDER",
)  # fmt: skip
_SYNCER_ONLY = ("HF_DILOCO_SYNCER_SECRET", "HF_DILOCO_SYNCER_SECRET_FILE")


class AccelerateConfig(msgspec.Struct, frozen=True):
    """The fields of an Accelerate config file that affect how a learner is started."""

    distributed_type: str
    num_processes: int | None = None
    num_machines: int | None = None
    use_cpu: bool | None = None

    @property
    def starts_one_process(self) -> bool:
        """Whether Accelerate ignores `num_processes` for this `distributed_type`."""
        return self.distributed_type in _ONE_PROCESS


@dataclass(frozen=True, kw_only=True)
class Launcher:
    """Launch settings for one learner: its Accelerate config, process count and devices.

    Args:
        config_file: The learner's Accelerate config file, if it has one.
        num_processes: Number of ranks.
        one_process_kind: Whether the config's `distributed_type` is `NO` or `MULTI_CPU`. Accelerate ignores
            `num_processes` for these types and starts a single process, unless `--multi_gpu` is passed.
        gpus: The ids of the learner's GPUs. Empty if it trains on the CPU.
    """

    config_file: Path | None
    num_processes: int
    one_process_kind: bool
    gpus: tuple[str, ...]

    def command(self, script: Sequence[str], options: Sequence[str] = (), *, module: str = RUNNER) -> list[str]:
        """Return the Python interpreter arguments that run `script`, passing `options` to `accelerate launch`."""
        runner = ["-m", module, *script]
        if self.is_plain:
            return runner
        return ["-m", ACCELERATE_LAUNCH, "--quiet", *self.accelerate_options, *options, *runner]

    def standby_command(self, script: Sequence[str]) -> list[str] | None:
        """Return the interpreter arguments of a standby process, or None if `torchrun` starts the learner's ranks."""
        return self.command(script, module=STANDBY) if self.num_processes == 1 and self.one_process_kind else None

    @property
    def is_plain(self) -> bool:
        """Whether the learner can be started without `accelerate launch`, which makes restarts faster."""
        return self.config_file is None and self.num_processes == 1

    @property
    def accelerate_options(self) -> list[str]:
        """Command-line options to pass to `accelerate launch`."""
        options = ["--main_process_port", "0", "--num_processes", str(self.num_processes), "--num_machines", "1"]
        if self.num_processes > 1 and self.one_process_kind:
            options.append("--multi_gpu")  # also starts several processes on the CPU
        if self.config_file is not None:
            return [*options, "--config_file", str(file_for_accelerate(self.config_file))]
        return [*options, "--mixed_precision", "no", "--dynamo_backend", "no"]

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
        config_files: Accelerate config files in learner order. The last file is reused for any remaining learners.
        nproc_per_learner: Processes per learner. Defaults to `num_processes` in the config file, or 1.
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
    num_assigned = 0
    for config_file in config_file_of_each(num_learners, config_files):
        config = read_accelerate_config(config_file)
        if config.num_machines not in (1, None):
            raise ConfigError(
                f"--accelerate-config {config_file} has num_machines: {config.num_machines}, but this command starts "
                "learners on one machine. Start a multi-node learner with `accelerate launch` on each of its nodes."
            )
        num_processes = nproc_per_learner or processes_of(config, config_file)
        num_gpus = max(num_processes, gpus_per_learner or 0) if gpus and not config.use_cpu else 0
        if num_gpus > len(gpus):
            raise ConfigError(
                f"A learner with {num_processes} processes needs as many GPUs; this machine has {len(gpus)}. Use "
                f"--nproc-per-learner {len(gpus)} or less."
            )
        launchers.append(
            Launcher(
                config_file=config_file,
                num_processes=num_processes,
                one_process_kind=config.starts_one_process,
                gpus=tuple(gpus[(num_assigned + index) % len(gpus)] for index in range(num_gpus)),
            )
        )
        num_assigned += num_gpus
    return launchers


def config_file_of_each(num_learners: int, config_files: Sequence[Path]) -> list[Path | None]:
    """Return each learner's Accelerate config file, reusing the last file if there are more learners than files."""
    if len(config_files) > num_learners:
        raise ConfigError(
            f"--accelerate-config is given {len(config_files)} times for {num_learners} learners. Pass at most one "
            "file per learner."
        )
    return [*config_files, *[config_files[-1] if config_files else None] * (num_learners - len(config_files))]


def read_accelerate_config(config_file: Path | None) -> AccelerateConfig:
    """Read and validate an Accelerate config file. Return a single-process config if `config_file` is None."""
    if config_file is None:
        return AccelerateConfig("NO")
    try:
        return msgspec.convert(read_config_file(config_file).accelerate, AccelerateConfig, strict=False)
    except msgspec.ValidationError as error:
        raise ConfigError(
            f"{config_file} is not an Accelerate config file: {error}. Create one with `accelerate config`."
        ) from error


def processes_of(config: AccelerateConfig, config_file: Path | None) -> int:
    """Return the process count from an Accelerate config. Raise `ConfigError` if it is not positive."""
    if config.num_processes is None and config.starts_one_process:
        return 1
    if config.num_processes is None or config.num_processes < 1:
        raise ConfigError(
            f"{config_file} has no usable num_processes ({config.num_processes}). Set --nproc-per-learner."
        )
    return config.num_processes


def describe_devices(launchers: Sequence[Launcher]) -> str:
    """Summarize the learner processes and devices, for example "4 processes sharing GPU 0, 1"."""
    gpus = [gpu for launcher in launchers for gpu in launcher.gpus]
    distinct = list(dict.fromkeys(gpus))
    num_on_gpus = sum(launcher.num_processes for launcher in launchers if launcher.gpus)
    places = {
        f"{'sharing' if len(distinct) < len(gpus) else 'on'} GPU {', '.join(distinct)}": num_on_gpus,
        "on the CPU": sum(launcher.num_processes for launcher in launchers) - num_on_gpus,
    }
    return " and ".join(f"{count} process{'es' * (count > 1)} {place}" for place, count in places.items() if count)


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
    shared.setdefault("OMP_NUM_THREADS", str(max(1, len(os.sched_getaffinity(0)) // num_processes)))
    return shared


def syncer_environment() -> dict[str, str]:
    """Return the environment for a syncer process. Disables OpenMP busy-waiting, which would slow down learners."""
    secret = {name: os.environ[name] for name in _SYNCER_ONLY if name in os.environ}
    return {"OMP_WAIT_POLICY": "PASSIVE", **clean_environment(), **secret, "PYTHONUNBUFFERED": "1"}


def shard_arguments(address: str, index: int, run_dir: Path, host: str, **factories: str) -> list[str]:
    """Return the `hf-diloco` arguments that start a syncer shard on `host` and connect it to `address`."""
    options = {"index": index, "shard_dir": run_dir / "shards" / str(index), "listen": join_address(host, 0)}
    return ["shard", address, *as_flags(options), *as_flags(factories)]


def drain_environment(grace_seconds: float) -> dict[str, str]:
    """Return the environment variable that limits how long a learner waits for final merges at shutdown."""
    return {"HF_DILOCO_DRAIN_SECONDS": f"{_DRAIN_FRACTION * grace_seconds:g}"}


def as_flags(settings: Mapping[str, Any]) -> list[str]:
    """Convert settings to command-line options."""
    return [word for name, value in settings.items() for word in (f"--{name.replace('_', '-')}", str(value))]
