"""Prevents ``torchrun`` or ``accelerate launch`` calls inside a training program from starting extra ranks."""

from __future__ import annotations

import dataclasses
import functools
import os
import subprocess
from typing import Any

from hf_diloco.integrations.autoattach.imports import when_imported
from hf_diloco.processes.target import NUM_RANKS

_RANK_VARIABLES = ("MASTER_ADDR", "MASTER_PORT", "ACCELERATE_USE_CPU", "OMP_NUM_THREADS")


def limit_nested_launchers() -> None:
    """Prevent nested launchers from starting extra processes, if the number of ranks per learner is already set."""
    if NUM_RANKS in os.environ:
        when_imported("torch.distributed.launcher.api", _patch_torchrun)
    if int(os.environ.get(NUM_RANKS, 1)) > 1:
        when_imported("accelerate.utils.launch", _patch_accelerate)


def _patch_torchrun(module: Any) -> None:
    # torchrun and Accelerate's multi-GPU, FSDP and DeepSpeed launchers all call launch_agent.
    original = module.launch_agent

    @functools.wraps(original)
    def launch_agent(config: Any, entrypoint: Any, args: list[Any], *others: Any, **options: Any) -> Any:
        if os.environ.get(NUM_RANKS, "1") == "1":  # the program may need the variables that torchrun sets
            return original(dataclasses.replace(config, nproc_per_node=1), entrypoint, args, *others, **options)
        rank = int(os.environ["RANK"])
        if callable(entrypoint):
            return {rank: entrypoint(*args)}
        words = [str(word).replace("${local_rank}", os.environ["LOCAL_RANK"]) for word in args]
        if code := subprocess.call([entrypoint, *words], env=os.environ | own):
            raise SystemExit(code if code > 0 else 128 - code)
        return {rank: None}

    own = _own_variables()
    module.launch_agent = launch_agent


def _patch_accelerate(module: Any) -> None:
    """Patch Accelerate's single-process launcher to preserve the learner's process group address."""
    original, own = module.prepare_simple_launcher_cmd_env, _own_variables()

    @functools.wraps(original)
    def prepare(args: Any) -> tuple[list[str], dict[str, str]]:
        command, environment = original(args)
        return command, environment | own

    module.prepare_simple_launcher_cmd_env = prepare


def _own_variables() -> dict[str, str]:
    return {name: os.environ[name] for name in _RANK_VARIABLES if name in os.environ}
