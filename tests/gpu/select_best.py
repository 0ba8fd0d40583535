"""A script whose two ranks select a best model, on nodes with their own output paths.

Usage, on each rank: ``select_best.py DIRECTORY``. Each run is extended by a Trainer that finds only worse models.
"""

import os
import shutil
import sys
from pathlib import Path

import torch.distributed as dist
from safetensors.torch import load_file
from train_layouts import RANK, Run, distance, full_parameters, make_data, make_model, plugin
from transformers import PreTrainedModel, Trainer, TrainingArguments

from hf_diloco import DiLoCoCallback

LAYOUTS = {"ddp": {}, "fsdp2": {"fsdp": True, "fsdp_config": {"version": 2, "state_dict_type": "FULL_STATE_DICT"}}}


def train(directory, layout, max_steps, best_accuracy, learner_id=0):
    """Train until the run has ``max_steps``, and return the best metric and the parameters. The first step is best."""
    if RANK == 0:
        impatient = {"link_timeout_seconds": 0.1} if learner_id else {}  # Learner 0 does not return.
        run = Run(directory, may_extend=True, start_timeout_seconds=0, finish_wait_seconds=0, **impatient)
        run.thread.start()
    arguments = TrainingArguments(
        directory / f"node-{RANK}", save_on_each_node=True, max_steps=max_steps,
        eval_strategy="steps", eval_steps=1, save_steps=1, save_total_limit=1, load_best_model_at_end=True,
        metric_for_best_model="accuracy", report_to="none", per_device_train_batch_size=2, disable_tqdm=True,
        **LAYOUTS[layout],
    )  # fmt: skip
    link = (lambda: run.hub.connect(learner_id)) if RANK == 0 else None
    accuracies = iter([best_accuracy])

    def compute_metrics(_):
        is_downloaded = not trainer.state.log_history and trainer.state.best_metric is not None
        return {"accuracy": 0.9 if is_downloaded else next(accuracies, 0.1)}

    trainer = Trainer(
        make_model(),
        arguments,
        train_dataset=make_data(),
        eval_dataset=make_data(4),
        compute_metrics=compute_metrics,
        callbacks=[DiLoCoCallback(plugin(learner_id), link=link)],
    )
    trainer.train()
    if RANK == 0:
        run.thread.join()
        assert [one.value for one in run.directory.load_status().script_results.best] == [0.9]
    dist.barrier()
    return trainer.state.best_metric, full_parameters(trainer.model)


def main():
    directory = Path(sys.argv[1])
    # Each rank stands for a node.
    TrainingArguments.local_process_index = 0
    PreTrainedModel.should_save_on_this_rank = lambda self, is_main_process: is_main_process
    _, best = train(directory / "ddp", "ddp", 2, 0.9)
    for learner_id, max_steps in enumerate([5, 8]):
        metric, loaded = train(directory / "ddp", "ddp", max_steps, 0.5, learner_id)
        assert (metric, distance(best, loaded)) == (0.9, 0)

    _, best = train(directory / "fsdp2", "fsdp2", 2, 0.9)
    if RANK == 1:  # This node is replaced, so the ranks need the syncer's copy of the model.
        shutil.rmtree(directory / "fsdp2" / "node-1")
    metric, loaded = train(directory / "fsdp2", "fsdp2", 5, 0.5)
    selected = load_file(directory / "fsdp2" / "run" / "model" / "model.safetensors")
    assert (metric, distance(selected, loaded), distance(best, loaded)) == (0.5, 0, 0)
    os._exit(0)  # a process with FSDP2 and gloo may abort in its regular shutdown


if __name__ == "__main__":
    main()
