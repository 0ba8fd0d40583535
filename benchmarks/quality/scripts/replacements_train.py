"""Runs examples/pretrain_stream.py with the callback, as one machine of replacements.py."""

import os
import sys
import time
from functools import partial
from pathlib import Path

from transformers import Trainer, TrainerCallback

from hf_diloco import DiLoCoCallback

sys.path.append(str(Path(__file__).parents[3] / "examples"))
import pretrain_stream


class Pace(TrainerCallback):
    """Slows the batches down, and pauses while another machine starts, which takes as long as many of these steps."""

    def on_train_begin(self, *args, **kwargs) -> None:
        Path("starting").unlink()

    def on_substep_end(self, *args, **kwargs) -> None:
        time.sleep(float(os.environ["BATCH_SECONDS"]))

    def on_optimizer_step(self, *args, **kwargs) -> None:
        self.on_substep_end()
        while any(Path("..").glob("*/starting")):
            time.sleep(0.1)


if __name__ == "__main__":
    pretrain_stream.Trainer = partial(Trainer, callbacks=[DiLoCoCallback(), Pace()])
    pretrain_stream.main()
