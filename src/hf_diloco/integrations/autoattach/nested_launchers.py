"""Keeps ``torchrun`` and ``accelerate launch`` inside a training program from adding ranks or interrupting a save."""

import dataclasses
import functools
import os
import subprocess
import sys
from typing import Any

from wrapt import register_post_import_hook

from hf_diloco.processes.accelerate_launch import become_script
from hf_diloco.processes.target import NUM_RANKS
from hf_diloco.processes.tree import is_launcher

_RANK_VARIABLES = ("MASTER_ADDR", "MASTER_PORT", "ACCELERATE_USE_CPU", "OMP_NUM_THREADS")


def limit_nested_launchers() -> None:
    """Prevent nested launchers from starting extra processes, if the number of ranks per learner is already set."""
    if NUM_RANKS in os.environ:
        register_post_import_hook(_patch_torchrun, "torch.distributed.launcher.api")
    register_post_import_hook(_patch_accelerate, "accelerate.utils.launch")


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
        argv = [str(word).replace("${local_rank}", os.environ["LOCAL_RANK"]) for word in args]
        if code := subprocess.call([entrypoint, *argv], env=os.environ | own):
            raise SystemExit(code if code > 0 else 128 - code)
        return {rank: None}

    own = _own_variables()
    module.launch_agent = launch_agent


def _patch_accelerate(module: Any) -> None:
    """Patch Accelerate's single-process launcher to keep the learner's process group and to become the script."""
    original = module.prepare_simple_launcher_cmd_env
    own = _own_variables() if int(os.environ.get(NUM_RANKS, 1)) > 1 else {}

    @functools.wraps(original)
    def prepare(args: Any) -> tuple[list[str], dict[str, str]]:
        command, environment = original(args)
        # `accelerate launch` ends with the script, so the script can replace its process. A program that calls the
        # launcher as a function may have more to do afterwards.
        if is_launcher(sys.orig_argv):
            become_script(command, environment | own)
        return command, environment | own

    module.prepare_simple_launcher_cmd_env = prepare


def _own_variables() -> dict[str, str]:
    return {name: os.environ[name] for name in _RANK_VARIABLES if name in os.environ}
