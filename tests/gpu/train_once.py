"""Train a learner for two steps, with the syncer in a thread on rank 0. Usage: ``train_once.py DIRECTORY``."""

import os
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1] / "integrations"))
from trainers import Run, make_trainer, plugin

from hf_diloco import DiLoCoCallback

directory = Path(sys.argv[1])
directory.mkdir(exist_ok=True)
run = Run(directory) if os.environ.get("RANK", "0") == "0" else None
callback = DiLoCoCallback(plugin(0), link=run and (lambda: run.hub.connect(0)))
trainer = make_trainer(directory, callback, use_cpu=False, max_steps=2)
if run:
    run.thread.start()
trainer.train()
if run:
    run.thread.join()
    print("the run has", run.directory.read_status()["state"])
