"""Supports training loops that send Trainer's callback events but are not a ``Trainer``.

Such a loop exchanges updates, but the callback cannot divide its data, copy its files to `output_dir`, or make it save
on SIGTERM.
"""

from collections.abc import Callable, Mapping
from typing import Any

from transformers import TrainerControl, TrainerState, TrainingArguments

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.errors import ConfigError
from hf_diloco.integrations.loop.length import Length
from hf_diloco.integrations.loop.session import LoopSession, LoopSetup
from hf_diloco.integrations.trainer.saving.checkpoints import saved_position
from hf_diloco.integrations.trainer.saving.directories import use_learner_directory
from hf_diloco.integrations.trainer.saving.user_files import claim_directory
from hf_diloco.learner.uncompiled import uncompiled
from hf_diloco.links.base import LearnerLink


class ForeignLoop:
    """Synchronizes a model that is trained without a Trainer. Data is not distributed, and saves are not copied."""

    def __init__(self, plugin: DiLoCoPlugin, *, distributes: bool) -> None:
        self._plugin = plugin
        self._distributes = distributes  # Unless the user has turned this off, a second reader is refused.
        self._session: LoopSession | None = None
        self._loss: float | None = None

    def begin(
        self,
        args: TrainingArguments,
        state: TrainerState,
        objects: Mapping[str, Any],
        make_link: Callable[[], LearnerLink] | None,
    ) -> None:
        """Join the run with the ``objects`` of ``on_train_begin``, and block until it starts."""
        if self._plugin.epochs is not None:
            raise ConfigError("--epochs needs a transformers.Trainer or an Accelerate loop. Set max_steps instead.")
        self._close()
        use_learner_directory(args, self._plugin.learner_id)
        setup = LoopSetup(
            accelerator=None,
            plugin=self._plugin,
            model=objects["model"],
            optimizer=objects.get("optimizer"),
            dataloader=objects.get("train_dataloader"),
            length=Length(state.max_steps, is_inferred=args.max_steps <= 0),
            distributes=self._distributes,
            scheduler=objects.get("lr_scheduler"),
            processing_class=objects.get("processing_class"),
            link=make_link,
        )
        seed = args.seed if args.data_seed is None else args.data_seed
        self._session = LoopSession(setup, {**saved_position(state), "seed": seed})
        claim_directory(args, self._session.member.learner.ancestry.run_id)

    @uncompiled
    def after_step(self, state: TrainerState, control: TrainerControl, *, was_skipped: bool) -> None:
        """Send and apply the fragments that are due, and stop the loop when the run ends."""
        if (session := self._session) is None:
            return
        session.num_pending = int(not was_skipped)
        if not session.step(self._loss):
            control.should_training_stop = True
        elif control.should_training_stop and state.global_step >= state.max_steps:
            session.finish()
        control.should_save |= session.member.learner.take_save_wanted()
        saved_position(state).update(session.state_dict(is_saving=control.should_save))

    def extend_logs(self, logs: dict[str, Any]) -> None:
        """Add the run's metrics to training logs."""
        if self._session is not None and "loss" in logs:
            self._loss = logs["loss"]
            logs.update(self._session.member.learner.metrics())

    def end(self, control: TrainerControl) -> None:
        """Send the unmerged steps and leave the run."""
        if self._session is not None and not self._session.member.has_ended:
            if control.should_training_stop:
                self._session.member.shutdown.finish(is_early_stop=True)
                self._session.exit_if_preempted()
            else:  # the data ran out
                self._session.finish()
        self._close()

    def _close(self) -> None:
        if self._session is not None:
            self._session.close()
            self._session = None
