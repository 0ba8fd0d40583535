"""Asks Accelerate what `accelerate launch` would do with a config file. Only a file makes this module import torch."""

import functools
import os
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import yaml

from hf_diloco.errors import ConfigError
from hf_diloco.launcher.config_file import SECTION, learner_settings, read_config_file
from hf_diloco.limits import check_limits
from hf_diloco.processes.memory_file import create_memory_file

# hf-diloco chooses these for each learner, so Accelerate must not reject the file for them.
_OWN_CHOICES = ("--num_processes=1", "--num_machines=1", "--gpu_ids=all", "--num_cpu_threads_per_process=1")


@dataclass(frozen=True, kw_only=True)
class AccelerateConfig:
    """An Accelerate config file, as `accelerate launch` understands it. The defaults describe a learner without one.

    Attributes:
        path: The file, which the nodes of a cluster may not have.
        is_saved: Whether it is the file that `accelerate config` has saved, and not one that the user has named.
        values: Its entries for Accelerate.
        variables: The learner settings of its `diloco_config` section.
        uses_torchrun: Whether Accelerate starts several processes without being given `--multi_gpu`.
        num_processes: The processes of all machines, or None if the file leaves that to the command.
        num_machines: The machines that share those processes.
        gpu_ids: The GPUs that it selects. Empty for all of them.
        use_cpu: Whether it selects the CPU.
    """

    path: Path | None = None
    is_saved: bool = False
    values: dict[str, Any] = field(default_factory=lambda: {"distributed_type": "NO"})
    variables: dict[str, str] = field(default_factory=dict)
    uses_torchrun: bool = False
    num_processes: int | None = 1
    num_machines: int = 1
    gpu_ids: tuple[str, ...] = ()
    use_cpu: bool = False

    def require_num_processes(self) -> int:
        """Return the number of processes. Raise `ConfigError` if the file has none."""
        if self.num_processes is None:
            raise ConfigError(f"{self.path} has no usable num_processes. Set --nproc-per-learner.")
        return self.num_processes

    def file_for_accelerate(self) -> str:
        """Return the path of a copy without the entries that would overrule the devices and processes of a learner."""
        return _path_of(self.values | {"use_cpu": self.use_cpu, "gpu_ids": "all", "mpirun_config": {}})


def saved_config_file() -> Path | None:
    """Return the file that `accelerate config` has saved, if there is one."""
    home = os.environ.get("HF_HOME", os.path.join(os.environ.get("XDG_CACHE_HOME", "~/.cache"), "huggingface"))
    path = os.path.expanduser(os.path.join(home, "accelerate", "default_config.yaml"))
    return Path(path) if os.path.isfile(path) else None


def config_of_each(num_learners: int, config_files: Sequence[Path]) -> list[AccelerateConfig]:
    """Return each learner's config. The last file serves the remaining learners, and without any, the saved one does.

    Raises:
        ConfigError: There are more files than learners, or a file is invalid or not meant for this machine.
    """
    if len(config_files) > num_learners:
        raise ConfigError(
            f"--accelerate-config is given {len(config_files)} times for {num_learners} learners. Pass at most one "
            "file per learner."
        )
    configs = [_read(path, is_saved=False) for path in config_files]
    if not configs:
        saved = saved_config_file()
        configs = [_read(saved, is_saved=True) if saved else AccelerateConfig()]
    return configs + configs[-1:] * (num_learners - len(configs))


def _read(path: Path, *, is_saved: bool) -> AccelerateConfig:
    content = read_config_file(path)
    if is_saved and content.section:
        raise ConfigError(f"{path} has a {SECTION} section. To use that, pass the file with --accelerate-config.")
    if (place := content.accelerate.get("compute_environment", "LOCAL_MACHINE")) != "LOCAL_MACHINE":
        raise _unsupported(path, "compute_environment", place)

    from accelerate.commands import launch

    options = ["--config_file", _path_of(content.accelerate), *_OWN_CHOICES, "script"]
    try:
        args, config, _ = launch._validate_launch_command(launch.launch_command_parser().parse_args(options))
    except (AttributeError, TypeError, ValueError) as error:
        reason = str(error).replace(options[1], str(path))
        raise ConfigError(
            f"{path} is not an Accelerate config file: {reason} Create one with `accelerate config`."
        ) from error
    if args.tpu:
        raise _unsupported(path, "distributed_type", config.distributed_type.value)
    uses_torchrun = args.multi_gpu or args.use_fsdp or args.use_deepspeed or args.use_megatron_lm
    num_processes = _count(path, "num_processes", config.num_processes)
    if not uses_torchrun:  # Accelerate then starts one process, or leaves those of MULTI_CPU to mpirun
        num_processes = (num_processes or 1) if config.distributed_type == "MULTI_CPU" else 1
    return AccelerateConfig(
        path=path,
        is_saved=is_saved,
        values=content.accelerate,
        variables=learner_settings(path),
        uses_torchrun=uses_torchrun,
        num_processes=num_processes,
        num_machines=_count(path, "num_machines", config.num_machines) or 1,
        gpu_ids=() if config.gpu_ids in (None, "all") else tuple(re.findall(r"[\w/-]+", str(config.gpu_ids))),
        use_cpu=bool(config.use_cpu),
    )


def _count(path: Path, key: str, value: object) -> int | None:
    """Return a positive number. Accelerate writes -1 for one that the command has to give."""
    try:
        number = int(str(value or 0))
    except ValueError:
        raise ConfigError(f"{path} has {key}: {value!r}, which is not a whole number.") from None
    check_limits({key: number})
    return number if number > 0 else None


def _unsupported(path: Path, key: str, value: object) -> ConfigError:
    return ConfigError(
        f"{path} has {key}: {value}, but hf-diloco starts learners on this machine's CPU or GPUs. Pass another file "
        "with --accelerate-config."
    )


def _path_of(values: dict[str, Any]) -> str:
    """Return the path of a file with the values. It lasts as long as this process, even if /tmp is cleaned."""
    return f"/proc/{os.getpid()}/fd/{_descriptor_of(yaml.safe_dump(values, sort_keys=False))}"


@functools.cache
def _descriptor_of(text: str) -> int:
    descriptor = create_memory_file("accelerate-config")
    os.write(descriptor, text.encode())
    return descriptor
