"""Records the tokens that each learner process trains on, without any change to the framework.

After ten batches, each process blocks for as long as a file named `pause` exists, so that tests can interrupt it.
"""

import itertools
import json
import os
import time
from pathlib import Path


def install(nn):
    directory, numbers = Path(os.environ["PROBE_DIRECTORY"]), itertools.count()

    def record(module, arguments):
        if isinstance(module, nn.Embedding) and module.training:
            with (directory / f"seen-{os.environ['HF_DILOCO_LEARNER_ID']}-{os.getpid()}").open("a") as file:
                print(json.dumps(arguments[0].tolist()), file=file)
            may_pause = next(numbers) >= 10
            time.sleep(0.1)  # the duration of a step
            while may_pause and (directory / "pause").exists():
                time.sleep(0.1)

    nn.modules.module.register_module_forward_pre_hook(record)


if "HF_DILOCO_LEARNER_ID" in os.environ:
    from wrapt import register_post_import_hook

    register_post_import_hook(install, "torch.nn")
