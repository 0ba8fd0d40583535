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
