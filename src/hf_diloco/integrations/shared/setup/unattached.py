"""Warns if a script has a syncer's address, but trains without passing the callback or attaching the plugin."""

import contextlib
import logging
import os
from typing import Any

from wrapt import register_post_import_hook

from hf_diloco.integrations.shared.setup.rank_store import is_first_rank
from hf_diloco.integrations.shared.setup.refusals import is_training_step
from hf_diloco.processes import lifecycle

logger = logging.getLogger(__name__)


class UnattachedWatch:
    """Watches the optimizers of this process until an integration is attached."""

    def __init__(self) -> None:
        self._hook = contextlib.ExitStack()
        self._has_started = False
        self._is_done = False

    def start(self) -> None:
        """Start to watch, unless a command of hf-diloco has started this process. Those attach by themselves."""
        if not self._has_started and is_first_rank() and lifecycle.VARIABLE not in os.environ:
            self._has_started = True
            register_post_import_hook(self._register, "torch.optim.optimizer")

    def end(self) -> None:
        """Stop watching for good."""
        self._is_done = True
        self._hook.close()

    def _register(self, module: Any) -> None:
        if not self._is_done:
            self._hook.enter_context(module.register_optimizer_step_pre_hook(self._check_step))

    def _check_step(self, optimizer: Any, *_: object) -> None:
        if self._is_done or not is_training_step(optimizer):
            return
        # The hook cannot be removed here, because PyTorch is iterating over its hooks.
        self._is_done = True
        logger.warning(
            "This script has the address of an hf-diloco syncer, but is training alone. Pass "
            "callbacks=[DiLoCoCallback()] to the Trainer, or call DiLoCoPlugin().attach(accelerator) before the loop. "
            "Ignore this warning if only a later stage of the script should join the run."
        )


watch = UnattachedWatch()
