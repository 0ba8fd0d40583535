"""Gives a learner with one process the variables of ``torchrun --nproc-per-node 1``, once its script needs them.

They cannot be set from the start. Accelerate would then create a process group and wrap the model in DDP, which
``accelerate launch`` does not do for one process, and which breaks scripts that use the model's own attributes.
"""

import os
import sys
from typing import Any
from urllib.parse import parse_qs, urlparse

from wrapt import register_post_import_hook

from hf_diloco.integrations.shared.setup.joined import has_joined
from hf_diloco.integrations.shared.setup.rank_store import num_launched_ranks
from hf_diloco.integrations.shared.setup.refusals import say
from hf_diloco.links.host import helper
from hf_diloco.processes.accelerate_launch import become_script
from hf_diloco.processes.target import RUNNER, Target

# No other rank has to find the port, so the system can choose a free one.
_VARIABLES = {
    "RANK": "0", "LOCAL_RANK": "0", "GROUP_RANK": "0", "WORLD_SIZE": "1", "LOCAL_WORLD_SIZE": "1",
    "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0",
}  # fmt: skip


def supply_rank_variables_on_demand() -> None:
    """Set the variables when PyTorch or DeepSpeed creates a process group from them."""
    if num_launched_ranks() == 1:
        register_post_import_hook(_patch_rendezvous, "torch.distributed.rendezvous")
        register_post_import_hook(_patch_deepspeed, "deepspeed.comm.comm")


class RankRestart:
    """Starts a program again with the variables, if it reads one itself. Create this before the program runs."""

    def __init__(self, target: Target) -> None:
        self._command = [sys.executable, "-m", RUNNER, *target.words]
        self._directory = os.getcwd()
        self._environment = dict(os.environ)

    def restart_if_needed(self, error: Exception) -> None:
        """Replace this process if a missing variable has ended the program before its training."""
        name = str(error.args[0]) if isinstance(error, KeyError) and error.args else ""
        if name in _VARIABLES and name not in self._environment and num_launched_ranks() == 1 and not has_joined():
            say(f"the script reads {name}, so it starts again as under torchrun.")
            helper.end_unused()  # `exec` skips the exit handlers
            os.chdir(self._directory)
            become_script(self._command, _VARIABLES | self._environment)


def _supply() -> None:
    os.environ.update({name: value for name, value in _VARIABLES.items() if name not in os.environ})


def _patch_rendezvous(module: Any) -> None:
    original = module._rendezvous_handlers["env"]

    def from_variables(url: str, **options: Any) -> Any:
        # A script that passes a size may have prepared a group of its own, for example for processes that it spawns.
        size = parse_qs(urlparse(url).query).get("world_size")
        needs_variables = "WORLD_SIZE" not in os.environ if size is None else "MASTER_PORT" not in os.environ
        if needs_variables and size in (None, ["1"]):
            _supply()
        return original(url, **options)

    module._rendezvous_handlers["env"] = from_variables


def _patch_deepspeed(module: Any) -> None:
    """Replace the search for an MPI job, with which DeepSpeed makes up for missing variables."""
    module.mpi_discovery = lambda *_, **__: _supply()
