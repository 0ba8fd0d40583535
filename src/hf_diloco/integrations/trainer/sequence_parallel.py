"""Distributes the data of a Trainer that uses DeepSpeed's Ulysses sequence parallelism.

DeepSpeed lets each rank of a group read its own batch, and the group then trains on these batches in turn, possibly
over several optimizer steps. They would be reported as trained too early. Here, the group reads one batch at a time.
"""

from typing import Any

from transformers import Trainer

from hf_diloco.errors import UnsupportedError
from hf_diloco.learner.model.parallelism import sequence_parallel_size


def whole_batches(trainer: Trainer, dataloader: Any) -> Any:
    """Return the training dataloader without the wrapper that splits its sequences."""
    return dataloader if sequence_parallel_size() == 1 else trainer.get_train_dataloader()


def own_part(trainer: Trainer, inputs: Any) -> Any:
    """Return this rank's part of each sequence in a batch. All ranks of a group must call this together."""
    if sequence_parallel_size() == 1:
        return inputs
    return next(trainer.accelerator.deepspeed_ulysses_dl_adapter([inputs], trainer.model))


def check_sequence_parallelism(trainer: Trainer, *, is_distributed: bool) -> None:
    """Raise ``UnsupportedError`` if the ranks of a group cannot be given the same batches."""
    is_default = getattr(trainer.get_train_dataloader, "__func__", None) is Trainer.get_train_dataloader
    if sequence_parallel_size() > 1 and not (is_default and is_distributed):
        raise UnsupportedError(
            f"Sequence parallelism (sp_size={sequence_parallel_size()}) needs Trainer's own get_train_dataloader and "
            "data that the syncer distributes. With other data, use context parallelism (cp_size)."
        )
