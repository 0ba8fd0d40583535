"""Prepares a Trainer for a run, and creates the helpers of one ``train()`` call."""

from collections.abc import Mapping, Sized
from pathlib import Path
from typing import Any

from torch import nn
from transformers import Trainer
from transformers.integrations.integration_utils import TensorBoardCallback
from transformers.trainer_utils import SchedulerType

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.data.partition.datasets import data_seed
from hf_diloco.data.sources.samplers import reseed
from hf_diloco.errors import ConfigError, UnsupportedError
from hf_diloco.integrations.shared.clipping import TrainerClipping
from hf_diloco.integrations.shared.lagging_rate import LaggingRate
from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.integrations.shared.overrides import Hooks
from hf_diloco.integrations.shared.position import take_recipe_position
from hf_diloco.integrations.shared.schedules import final_decay_steps, warn_of_length
from hf_diloco.integrations.shared.tracker_runs import separate_run_ids
from hf_diloco.integrations.trainer.accumulation import trainer_step
from hf_diloco.integrations.trainer.callbacks.epochs import RunEpochs
from hf_diloco.integrations.trainer.callbacks.held_rates import HeldRates
from hf_diloco.integrations.trainer.callbacks.last_step import LastStep
from hf_diloco.integrations.trainer.callbacks.repeated_start import RepeatedStart
from hf_diloco.integrations.trainer.callbacks.stale_copies import StaleCopies
from hf_diloco.integrations.trainer.callbacks.step_warnings import StepWarnings
from hf_diloco.integrations.trainer.callbacks.unfreezing import Unfreezing
from hf_diloco.integrations.trainer.data import TrainerData
from hf_diloco.integrations.trainer.loss import RecentLoss
from hf_diloco.integrations.trainer.saving.checkpoints import last_position, saved_position
from hf_diloco.integrations.trainer.saving.directories import is_assigned, script_outputs, use_learner_directory
from hf_diloco.integrations.trainer.saving.user_files import link_user_files
from hf_diloco.integrations.trainer.sequence_parallel import check_sequence_parallelism
from hf_diloco.integrations.trainer.unused_pass import UnusedPass
from hf_diloco.learner.description import JoiningScript
from hf_diloco.learner.model.parallelism import check_parallel_sizes
from hf_diloco.protocol.schedule import LENGTH_TOLERANCE

_REFERENCE_MODELS = ("ref_model", "teacher_model")  # attributes of TRL's trainers
# A rate that follows Trainer's count can be this share of the run ahead of it, and a new process then seems behind.
_MAX_LEAD = 2 * LENGTH_TOLERANCE


def separate_trackers(trainer: Trainer, learner_id: int | None) -> None:
    """Add the learner's id to fixed run ids and logging directories. Call this before the trackers start."""
    learner = f"learner-{learner_id}"
    separate_run_ids(learner_id)
    for callback in trainer.callback_handler.callbacks:
        if isinstance(callback, TensorBoardCallback) and callback.logging_dir:
            directory = Path(callback.logging_dir).absolute()
            if directory.name != learner and not any(map(is_assigned, directory.parents)):
                callback.logging_dir = str(directory / learner)


def apply_epochs(trainer: Trainer, epochs: float | None) -> None:
    """Set ``num_train_epochs`` to ``epochs``, unless it is None. Call this before Trainer creates its scheduler.

    Raises:
        ConfigError: The training set has no length.
    """
    if epochs is None:
        return
    if trainer.train_dataset is not None and not isinstance(trainer.train_dataset, Sized):
        raise ConfigError(
            f"--epochs {epochs:g} needs a training set with a length, but this one is a stream. Omit --epochs "
            "(HF_DILOCO_EPOCHS) and set max_steps, or turn streaming off."
        )
    trainer.args.num_train_epochs = epochs
    trainer.args.max_steps = -1


def trainer_phases(trainer: Trainer) -> tuple[int, int]:
    """Return the steps of the warm-up and of the final decay. A phase that is a share of the run has 0."""
    return int(trainer.args.warmup_steps), final_decay_steps(trainer.lr_scheduler)


class TrainerSession:
    """The helpers and counters that ``TrainerAdapter`` uses between joining and leaving. Create it on all ranks."""

    def __init__(
        self, trainer: Trainer, member: Membership, dataloader: Any, hooks: Hooks, *, first_step: int, ends_epochs: bool
    ) -> None:
        args, state, feed = trainer.args, trainer.state, member.feed
        depends_on_length = args.max_steps <= 0 and args.lr_scheduler_type != SchedulerType.CONSTANT
        if depends_on_length and member.position.has_fixed_steps and state.is_world_process_zero:
            warn_of_length(state.max_steps, member.learner.total_steps, stacklevel=4)
        _order_data(trainer, member, dataloader)
        self.member = member
        self.num_steps = 0
        self.num_tokens_seen = state.num_input_tokens_seen  # after the last completed step
        self.num_to_skip = first_step - state.global_step
        self.begins_again = state.global_step == 0 < first_step  # The count jumps only after the first step.
        self.num_skipped = 0  # This includes the empty steps, less the held ones.
        self.num_empty_steps = 0  # that are still to be taken before the next batch
        self.is_holding = False  # The last trained step has not ended the script's step.
        self.deferred_requests: set[str] = set()  # The flags of `TrainerControl` wait for the end of that step.
        self.held_rates = HeldRates()
        self.is_own_last = False  # Trainer has no step left, although the run may have one.
        self.has_work = True  # The run has another step for this learner.
        self.has_ended_epoch = False  # The last step has asked Trainer to begin its next epoch.
        self.has_loaded_best = False
        self.data = TrainerData(trainer, member, hooks, ends_epochs=ends_epochs) if feed else None
        self.epochs = RunEpochs(member, first_step) if feed else None
        self.unused_pass = UnusedPass(dataloader, feed, hooks) if feed else None
        self.repeated_start: RepeatedStart | None = None  # until the first step begins
        if state.global_step == 0 and member.num_missed_steps:
            self.repeated_start = RepeatedStart(trainer.callback_handler, member)
            hooks.callback(self.repeated_start.close)
        self.stale_copies = StaleCopies(trainer.callback_handler, member)
        hooks.callback(self.stale_copies.release)
        self.warnings = StepWarnings(trainer, member, skips_steps=self.num_to_skip > 0)
        self.unfreezing = Unfreezing(member)
        self.lagging_rate = LaggingRate(member, _MAX_LEAD * member.position.num_run_steps)
        self.last_step = LastStep(trainer.callback_handler, member)
        self.loss = RecentLoss(trainer)
        self.clipping = TrainerClipping(trainer, member.learner)
        hooks.callback(self.clipping.restore_limit)


def prepare_arguments(trainer: Trainer, plugin: DiLoCoPlugin, *, distributes: bool) -> None:
    """Validate Trainer's arguments, and give this learner its own directory and tracker runs."""
    if trainer.model is not None:
        check_parallel_sizes(trainer.model)
    check_sequence_parallelism(trainer, is_distributed=distributes)
    use_learner_directory(trainer.args, plugin.learner_id)
    separate_trackers(trainer, plugin.learner_id)
    link_user_files(trainer.args)
    apply_epochs(trainer, plugin.epochs)
    if getattr(trainer, "is_distributed_loading_by_transformers", False):
        trainer.args.save_only_model = True  # Trainer cannot save its optimizer, and preemption needs a checkpoint


def describe_script(trainer: Trainer, objects: Mapping[str, Any], *, follows_length: bool) -> JoiningScript:
    """Describe a Trainer to the run, given the ``objects`` of ``on_train_begin``."""
    args, state, saved = trainer.args, trainer.state, saved_position(trainer.state)
    if getattr(args, "sync_ref_model", False):
        raise UnsupportedError(
            "sync_ref_model=True is not supported: each learner would move its own reference model, which is neither "
            "shared nor saved, and so train toward another objective. Set sync_ref_model=False."
        )
    references = {name: getattr(trainer, name, None) for name in _REFERENCE_MODELS}
    return JoiningScript(
        total_steps=state.max_steps,
        steps_from_epochs=args.max_steps <= 0,
        follows_length=follows_length,
        resumed_at=saved["global_step"],
        resumed_from=saved.get("run_key", ""),
        recipe_position=take_recipe_position(saved),
        work_record=last_position(trainer).get("work", ""),
        processing_class=objects.get("processing_class"),
        references={name: model for name, model in references.items() if isinstance(model, nn.Module)},
        outputs=script_outputs(args),
        accelerator=trainer.accelerator,
        optimizer=objects.get("optimizer"),
        scheduler=objects.get("lr_scheduler"),
        phases=trainer_phases(trainer),
        step=trainer_step(trainer)._replace(may_shrink=args.auto_find_batch_size),
    )


def _order_data(trainer: Trainer, member: Membership, dataloader: Any) -> None:
    """Give this learner its own shuffling seed if the data is not distributed. The seed is preserved on resume."""
    args, state = trainer.args, trainer.state
    saved = saved_position(state)
    if state.global_step == 0:
        saved["from_step"] = member.learner.global_step
    if member.feed is None:  # Trainer has already read args.data_seed
        seed = args.seed if args.data_seed is None else args.data_seed
        reseed(dataloader, data_seed(seed, member.learner.learner_id, saved.get("from_step", 0)))
