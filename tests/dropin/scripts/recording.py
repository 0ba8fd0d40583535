"""Helpers that record training state in the loop scripts and let a test kill a learner at a known step."""

import itertools
import json
import os
import signal
from pathlib import Path

_num_batches = itertools.count(1)


def record(accelerator, **values):
    learner = os.environ.get("HF_DILOCO_LEARNER_ID", "ddp")
    path = Path(f"records-{learner}-{accelerator.process_index}.jsonl")
    if "examples" in values and next(_num_batches) == int(os.environ.get("KILL_AT_BATCH", "0")):
        try:
            if accelerator.is_main_process:
                os.symlink(learner, "killed")  # succeeds only once
                os.kill(os.getpid(), signal.SIGKILL)
        except FileExistsError:
            pass
    with path.open("a") as file:
        print(json.dumps(values), file=file)


class TrainedBatches:
    """Records the batches of a loop when they have led to an update, which those of an empty step do not."""

    def __init__(self, accelerator, optimizer):
        self._accelerator = accelerator
        self._pending = []
        optimizer.optimizer.register_step_post_hook(self._after_step)

    def add(self, **values):
        """Call this before a batch is trained on."""
        if self._accelerator.sync_gradients:
            self._pending.clear()
        self._pending.append(values)

    def _after_step(self, optimizer, *_):
        if any(one.grad is not None for group in optimizer.param_groups for one in group["params"]):
            for values in self._pending:
                record(self._accelerator, **values)
