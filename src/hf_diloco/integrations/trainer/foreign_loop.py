"""Supports training loops that send Trainer's callback events but are not a ``Trainer``."""

from __future__ import annotations

from typing import Any

from transformers import TrainerControl, TrainerState, TrainingArguments

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.data.samplers import reseed
from hf_diloco.data.sharding import data_seed
from hf_diloco.errors import ConfigError
from hf_diloco.integrations.shared.late_loss import LateLoss
from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.integrations.trainer.directories import use_learner_directory
from hf_diloco.links.base import LearnerLink


class ForeignLoop:
    """Synchronizes a model that is trained without a Trainer. Data is not distributed, and saves are not copied."""

    def __init__(self, plugin: DiLoCoPlugin) -> None:
        self._plugin = plugin
        self._member: Membership | None = None
        self._loss = LateLoss()

    def begin(
        self,
        args: TrainingArguments,
        state: TrainerState,
        model: Any,
        processing_class: Any,
        optimizer: Any,
        scheduler: Any,
        dataloader: Any,
        link: LearnerLink | None,
    ) -> None:
        """Join the run and block until it starts."""
        assert self._plugin.learner_id is not None
        if self._plugin.epochs is not None:
            raise ConfigError("--epochs needs a transformers.Trainer or an Accelerate loop. Set max_steps instead.")
        self._close()
        use_learner_directory(args, self._plugin.learner_id)
        member = Membership(
            model,
            self._plugin,
            total_steps=state.max_steps,
            steps_from_epochs=args.max_steps <= 0,
            resumed_at=state.global_step,
            processing_class=processing_class,
            optimizer=optimizer,
            scheduler=scheduler,
            link=link,
            is_training=lambda _frame: False,  # without a Trainer, nothing could save a checkpoint on SIGTERM
        )
        member.join()
        self._member = member
        seed = args.seed if args.data_seed is None else args.data_seed
        reseed(dataloader, data_seed(seed, self._plugin.learner_id, member.learner.global_step))

    def after_step(self, state: TrainerState, control: TrainerControl, *, was_skipped: bool) -> None:
        """Send and apply the fragments that are due, and stop the loop when the run ends."""
        member = self._member
        if member is None or member.has_ended:
            return
        is_last = control.should_training_stop and state.global_step >= state.max_steps
        if not member.step(loss=self._loss.get(), is_last=is_last, was_skipped=was_skipped):
            control.should_training_stop = True
        member.evaluate(None)
        control.should_save |= member.learner.take_save_wanted()

    def extend_logs(self, logs: dict[str, Any]) -> None:
        """Add the run's metrics to training logs."""
        if self._member is not None and "loss" in logs:
            self._loss.put(logs["loss"])
            logs.update(self._member.learner.metrics())

    def end(self, control: TrainerControl) -> None:
        """Send the unmerged steps and leave the run."""
        member = self._member
        if member is not None and not member.has_ended:
            if control.should_training_stop:
                member.leave("training ended early at this learner")
            else:  # the data ran out
                member.end_loop()
        self._close()

    def _close(self) -> None:
        if self._member is not None:
            self._member.end()
            self._member = None
