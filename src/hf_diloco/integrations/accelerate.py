"""Decoupled DiLoCo for an Accelerate loop, as a context manager."""

import logging
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any

import torch
from accelerate import Accelerator
from accelerate.optimizer import AcceleratedOptimizer
from accelerate.utils import DistributedType, extract_model_from_parallel
from torch import nn

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.core.module_hooks import uncopied
from hf_diloco.data.partition.datasets import num_shards_of
from hf_diloco.errors import DiLoCoError, UnsupportedError
from hf_diloco.integrations.loop import attached
from hf_diloco.integrations.loop.checkpoints import LoopCheckpoints
from hf_diloco.integrations.loop.corrections import EarlyCorrections
from hf_diloco.integrations.loop.data import LoopData
from hf_diloco.integrations.loop.empty_steps.counting import LoopCount
from hf_diloco.integrations.loop.empty_steps.steps import EmptySteps
from hf_diloco.integrations.loop.length import given_length
from hf_diloco.integrations.loop.loaders import Batches, OwnBatches, find_original, intercept, set_pass_length
from hf_diloco.integrations.loop.models import is_in_training_mode
from hf_diloco.integrations.loop.outputs import LoopOutputs
from hf_diloco.integrations.loop.schedule import fixed_phases
from hf_diloco.integrations.loop.session import LoopSession, LoopSetup
from hf_diloco.integrations.shared.distribution import wants_distribution
from hf_diloco.integrations.shared.membership import check_token, inner_optimizer
from hf_diloco.integrations.shared.overrides import Hooks, temporarily
from hf_diloco.integrations.shared.saving.missed_training import MissedTraining
from hf_diloco.integrations.shared.saving.results import Result
from hf_diloco.integrations.shared.schedules import num_steps
from hf_diloco.integrations.shared.setup.arguments import check_loop, epochs_of, plugin_of, updates_of
from hf_diloco.integrations.shared.setup.learner_id import become_learner
from hf_diloco.integrations.shared.setup.refusals import say
from hf_diloco.learner.optimizer.step_hooks import around_steps
from hf_diloco.learner.optimizer.warm_up import has_optimizer_state
from hf_diloco.learner.uncompiled import uncompiled
from hf_diloco.libraries import private_names
from hf_diloco.links.base import LearnerLink
from hf_diloco.protocol.schedule import LENGTH_TOLERANCE

logger = logging.getLogger(__name__)


class DiLoCo:
    """Context manager that runs an Accelerate training loop as one learner of a Decoupled DiLoCo run.

    Most loops do not need this class, because ``hf-diloco launch`` or ``DiLoCoPlugin.attach`` sets them up. Use it to
    stop a single learner, to decide how it saves on preemption, or to train without a prepared dataloader.

    Put the whole epoch loop inside the ``with`` block, which waits for the run to start. The run then controls the data
    order, the learning rate schedule and when training stops. The block can exit in five ways:

    - If the loop completes, the learner waits for the run to end and loads the global parameters into the model.
    - After a ``break`` that stops early, it loads the latest global parameters. The other learners continue.
    - After :meth:`leave`, the other learners continue and the model keeps its local parameters.
    - If an exception is raised, the connection is closed. Entering the block again rejoins the run.
    - On SIGTERM, :meth:`step` sends the unmerged steps, calls ``save_checkpoint`` and raises ``SystemExit(0)``.

    To resume from a checkpoint, create this object, call ``accelerator.load_state``, then enter the block. There is no
    need to skip batches if the syncer distributes the data. If no syncer address is set, this class does nothing.
    Learners may pass the same path to ``accelerator.save_state``, because each writes to its own subdirectory.

    Example:
        ```python
        with DiLoCo(accelerator, model, optimizer, scheduler, dataloader=loader, num_epochs=3) as diloco:
            for epoch in range(3):
                for batch in loader:
                    with accelerator.accumulate(model):
                        loss = model(**batch).loss
                        accelerator.backward(loss)
                        optimizer.step()
                        scheduler.step()
                        optimizer.zero_grad()
                    diloco.step(loss)
        ```

    Args:
        accelerator: This learner's accelerator.
        model: The prepared model.
        optimizer: The prepared optimizer.
        scheduler: A per-step learning rate scheduler, created as without DiLoCo. Do not pass a per-epoch scheduler.
            Without one, a loop over ``dataloader`` that lags takes empty steps, which keep its own count with the run.
        plugin: The syncer's address and this learner's id. Defaults to the ``HF_DILOCO_*`` environment variables.
        total_steps: The length of the run in optimizer steps. Defaults to the syncer's setting.
        num_epochs: The length of the run in passes over ``dataloader`` by all learners together. Cannot be combined
            with ``total_steps``.
        dataloader: The prepared dataloader of the whole training set. Inside the block, it yields this learner's
            batches until the run ends.
        distribute_data: Whether the syncer distributes the training data. If False, each learner reads all of its own
            dataset and counts its own epochs. Defaults to ``HF_DILOCO_DISTRIBUTE_DATA``, or True. With
            ``shard_dataset`` and no ``num_epochs``, it defaults to False.
        processing_class: The tokenizer or processor to save with the global model.
        save_checkpoint: A function that saves a checkpoint and returns its directory. Called on preemption.
        evaluate: A function that returns the evaluation loss of ``model``. With ``--eval-every``, one learner calls it
            with the global parameters temporarily loaded into the model.
        link: A factory for the connection to the syncer, for tests.

    Raises:
        TypeError: An argument has the wrong type.
        ConfigError: A value is out of range, or the arguments contradict each other.
        UnsupportedError: The optimizer was not prepared for DeepSpeed.
    """

    def __init__(
        self,
        accelerator: Accelerator,
        model: nn.Module,
        optimizer: Any,
        scheduler: Any = None,
        *,
        plugin: DiLoCoPlugin | None = None,
        total_steps: int | None = None,
        num_epochs: int | None = None,
        dataloader: Any = None,
        distribute_data: bool | None = None,
        processing_class: Any = None,
        save_checkpoint: Callable[[], str | None] | None = None,
        evaluate: Callable[[], float] | None = None,
        link: Callable[[], LearnerLink] | None = None,
    ) -> None:
        check_loop(accelerator, model, optimizer, scheduler, dataloader, save_checkpoint)
        plugin = self._plugin = plugin_of(plugin)
        steps = updates_of(total_steps)
        own_epochs: float | None = epochs_of(num_epochs, total_steps, dataloader)
        if own_epochs is None and steps is None:
            own_epochs, steps = plugin.num_epochs, plugin.total_steps
        length = given_length(accelerator, dataloader, (plugin.syncer and plugin.epochs) or own_epochs, steps)
        # A loop that shards its data and counts steps may track its own data position, which cannot be overridden.
        manages_data = num_shards_of(plugin) is not None and length.num_epochs is None and distribute_data is None
        with private_names():
            phases = fixed_phases(scheduler, plugin)
        self._setup = LoopSetup(
            accelerator=accelerator,
            plugin=plugin,
            model=model,
            optimizer=optimizer,
            dataloader=dataloader,
            length=length,
            distributes=wants_distribution(distribute_data) and not manages_data,
            scheduler=scheduler,
            phases=phases,
            processing_class=processing_class,
            save_checkpoint=save_checkpoint,
            evaluate=evaluate,
            link=link,
        )
        self._session: LoopSession | None = None  # the current or most recent `with` block's session
        self._loaded: dict[str, int] = {}  # checkpoint state for the next `with` block
        self._cleanup = Hooks()
        self._outputs: LoopOutputs | None = None  # from the first block on, because scripts save after it
        self._output_hooks = Hooks()
        self._num_trained = 0  # steps of all blocks
        self._missed_training: MissedTraining | None = None  # until the first block has ended its training
        self._was_in_training_mode = False
        self._trusts_mode = True  # until the script trains in a pass that began in evaluation mode
        self._is_evaluating = False  # in such a pass
        self._empty_steps: EmptySteps | None = None
        self._count: LoopCount | None = None
        self._has_skipped_update = False  # of an empty step, since the latest call of `step`
        self._is_within_pass = False  # The dataloader of the latest step had more batches.
        with private_names():
            self._register()
        if not plugin.syncer:
            logger.info("hf-diloco is off: no syncer address is set (HF_DILOCO_SYNCER). Training continues without it.")
            return
        attached.detach(accelerator)
        if link is None:
            check_token(plugin)
        become_learner(plugin)
        is_deepspeed = accelerator.distributed_type == DistributedType.DEEPSPEED
        if is_deepspeed and not isinstance(optimizer, AcceleratedOptimizer):
            raise UnsupportedError(
                f"The optimizer ({type(optimizer).__name__}) was not prepared for DeepSpeed. Pass the model, "
                "optimizer and scheduler returned by accelerator.prepare."
            )
        self._guard_checkpoints()

    @uncompiled
    def __enter__(self) -> DiLoCo:
        if not self._plugin.syncer:
            return self
        setup = self._setup
        # In a later block, a copy of the weights has followed the steps of the earlier ones.
        missed = self._missed_training = MissedTraining(setup.model) if self._session is None else None
        has_own_checkpoint = not self._loaded and has_optimizer_state(inner_optimizer(setup.optimizer))
        with private_names():
            session = LoopSession(setup, self._loaded)
        if missed is not None:
            missed.record_join(session.member.num_missed_steps)
        with Hooks() as cleanup:
            cleanup.callback(session.close)
            self._checkpoints.protect(setup.accelerator, session.member)
            cleanup.callback(intercept(self._batches))
            cleanup.callback(around_steps(inner_optimizer(setup.optimizer), before=session.corrections.compare))
            if session.data is not None:
                cleanup.callback(set_pass_length, setup.dataloader, None)
            cleanup.override(setup.accelerator, "backward", self._backward)
            if isinstance(setup.optimizer, AcceleratedOptimizer):  # Others may be wrapped by one that edits weights.
                cleanup.override(setup.optimizer, "step", self._optimizer_step)
                vars(setup.optimizer.step)["_wrapped_by_lr_sched"] = True  # otherwise a scheduler warns of the override
            self._keep_pace(session, cleanup, has_own_checkpoint=has_own_checkpoint)
            self._cleanup = cleanup.pop_all()
        self._session = session
        self._early_corrections = EarlyCorrections(session.member)
        if missed is not None:
            self._guard_saves(missed)
        self._loaded = {}
        self._is_evaluating = self._is_within_pass = False
        self._in_training_mode()
        # Accelerate may stop stepping a restored scheduler that has counted the run's corrections as steps.
        self._watches_scheduler = num_steps(setup.scheduler) == 0
        self._scheduler_step: int | None = None  # after the first update, until the second
        return self

    def _keep_pace(self, session: LoopSession, hooks: Hooks, *, has_own_checkpoint: bool) -> None:
        """Let a loop take empty steps if its rate may follow its own count, and its only optimizer can skip them."""
        setup = self._setup
        self._empty_steps = self._count = None
        if setup.scheduler is not None or session.data is None or setup.accelerator._optimizers != [setup.optimizer]:
            return
        self._empty_steps = EmptySteps(session, [setup.optimizer], hooks)
        is_count_known = not any(session.member.data.gather(has_own_checkpoint))
        self._count = LoopCount(
            session, self._empty_steps, lambda: 0, has_resumed=bool(self._loaded), is_count_known=is_count_known
        )

    def step(self, loss: float | torch.Tensor | None = None) -> bool:
        """Send and apply the fragments that are due. Call this after every batch, at the end of the loop body.

        Args:
            loss: The training loss, for the status display.

        Returns:
            False if training should end, because the run is over or this learner has left.

        Raises:
            DiLoCoError: It was called before the ``with`` block.
            UnsupportedError: The script does not step the scheduler with the optimizer, edits the weights before this
                call, or lets its learning rate decay by a count that has fallen behind the run.
        """
        session = self._session
        if session is None:
            if self._plugin.syncer:
                raise DiLoCoError(
                    "diloco.step() was called before the run was joined, so nothing would be synchronized. Put the "
                    "training loop inside `with DiLoCo(...) as diloco:`."
                )
            return True
        return self._step(session, loss)

    @uncompiled
    def _step(self, session: LoopSession, loss: float | torch.Tensor | None) -> bool:
        has_skipped_update, self._has_skipped_update = self._has_skipped_update, False
        if has_skipped_update or self._is_in_empty_step:
            return not session.member.has_ended
        if self._count is not None:
            self._count.after_training()
        is_update = session.num_pending > 0 and not session.member.has_ended
        if is_update:
            self._check_scheduler()
            self._early_corrections.before_synchronizing()
            self._num_trained += session.num_pending
        if self._is_evaluating:
            self._trusts_mode = False
        elif session.data is not None and not session.member.has_ended:
            session.data.check_reads()
        gradient_state = self._setup.accelerator.gradient_state
        self._is_within_pass = gradient_state.in_dataloader and not gradient_state.end_of_dataloader
        continues = session.step(loss)
        if is_update:
            self._scheduler_step = num_steps(self._setup.scheduler) if self._watches_scheduler else None
            self._watches_scheduler = False
        if is_update:
            session.corrections.after_step(self._num_trained)
        session.after_micro_batch()
        if not continues:
            self._check_later_saves(session)
        return continues

    @uncompiled
    def leave(self, reason: str = "training ended early at this learner") -> None:
        """Stop this learner early, after its steps are merged. The other learners continue.

        Args:
            reason: Shown in the syncer's log.
        """
        if self._session is not None and not self._session.member.has_ended:
            with self._session.corrections.keeping_loaded_weights():
                self._session.member.shutdown.leave(reason)

    @uncompiled
    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        with self._cleanup:
            if error is None and self._session is not None and self._session.is_open:
                self._end_training(self._session)
                self._check_later_saves(self._session)
            elif self._session is not None:
                self._session.close(error)

    @property
    def _is_in_empty_step(self) -> bool:
        return self._empty_steps is not None and self._empty_steps.is_active

    def _end_training(self, session: LoopSession) -> None:
        member = session.member
        if member.holds_global and not session.num_pending:  # A step after the end of the run is undone instead.
            session.corrections.amend()
        if member.has_ended or member.stop_requested or not all(member.data.gather(self._has_stopped_early(session))):
            session.finish()
            return
        if self._setup.accelerator.is_main_process:
            say(
                "the script stopped training before the end of the run. If this was not early stopping, put the whole "
                "epoch loop inside the `with DiLoCo(...)` block, and give the run the same length as the script."
            )
        session.stop_early()
        assert self._outputs is not None
        self._outputs.guard.has_stopped_with_global = True

    def _has_stopped_early(self, session: LoopSession) -> bool:
        """Return whether the loop has ended with steps and data left. One that has run out of them needs the others."""
        position, budget = session.member.position, session.budget
        if not position.has_script_length or position.share >= 1 - LENGTH_TOLERANCE:
            return False
        if budget.may_be_spent or budget.is_nearly_spent:
            return False
        return session.data.has_batches_left if session.data is not None else self._is_within_pass

    @property
    def learner_id(self) -> int | None:
        """The id of this learner, or None if no syncer is configured."""
        return self._plugin.learner_id if self._plugin.syncer else None

    @property
    def holds_global(self) -> bool:
        """Whether the final global parameters have been loaded into the model."""
        return self._session is not None and self._session.member.holds_global

    @property
    def global_step(self) -> int:
        """The step of the recipe that the run has reached, or 0 before this learner joins it."""
        return self._session.member.position.run_step if self._session is not None else 0

    def metrics(self) -> dict[str, float]:
        """Return the ``diloco/*`` metrics to pass to ``accelerator.log``, or an empty dict before joining a run."""
        return self._session.member.learner.metrics() if self._session is not None else {}

    @uncompiled
    def state_dict(self) -> dict[str, int]:
        """Return the data position and the global step. Called by ``accelerator.save_state``."""
        return self._loaded or (self._session.state_dict() if self._session else {"global_step": 0})

    def load_state_dict(self, state: dict[str, int]) -> None:
        """Restore the data position and the global step. Called by ``accelerator.load_state``.

        Args:
            state: The result of :meth:`state_dict`.

        Raises:
            DiLoCoError: It was called inside the ``with`` block.
        """
        if self._session is not None and self._session.is_open:
            raise DiLoCoError(
                "accelerator.load_state inside `with DiLoCo(...)` would overwrite the global parameters. Call it "
                "after creating DiLoCo(...) and before the `with` block."
            )
        self._loaded = dict(state)

    def _register(self) -> None:
        """Register this object for checkpointing, replacing any earlier instance (e.g. from a rerun notebook cell)."""
        objects = self._setup.accelerator._custom_objects
        for index, known in enumerate(objects):
            if isinstance(known, DiLoCo):
                known._output_hooks.close()
                objects[index] = self
                return
        self._setup.accelerator.register_for_checkpointing(self)

    def _batches(self, loader: Any, own_batches: OwnBatches) -> Batches | None:
        data = self._session and self._session.data
        original, num_skipped = find_original(self._setup.accelerator, loader)
        # Without gradients, the script evaluates on its training set.
        is_training = original is self._setup.dataloader and torch.is_grad_enabled()
        set_pass_length(loader, None)
        if not (data and is_training):
            return None
        # from_pretrained returns a model in evaluation mode, and some scripts train it that way.
        if not self._in_training_mode() and self._was_in_training_mode and self._trusts_mode:
            return self._evaluation_batches(loader, own_batches, data, num_skipped)
        self._is_evaluating = False
        data.check_previous_pass()
        return self._training_batches(data, num_skipped)

    def _training_batches(self, data: LoopData, num_skipped: int) -> Batches:
        if self._count is not None:
            self._count.begin_pass()
        return data.batches(num_skipped, self._count)

    def _evaluation_batches(self, loader: Any, own_batches: OwnBatches, data: LoopData, num_skipped: int) -> Batches:
        """Yield the dataloader's own batches. If the script trains on one, continue with this learner's share."""
        num_read = 0
        self._is_evaluating = True
        try:
            for batch in own_batches():
                num_read += 1
                yield batch
                if not self._trusts_mode:
                    break
            else:
                return
        finally:
            self._is_evaluating = False
        loader.end()  # Accelerate does this only after the last batch.
        yield from self._training_batches(data, num_skipped + num_read)

    def _in_training_mode(self) -> bool:
        is_training = is_in_training_mode(extract_model_from_parallel(self._setup.model, keep_torch_compile=False))
        self._was_in_training_mode |= is_training
        return is_training

    def _backward(self, backward: Callable[..., Any], loss: Any, **kwargs: Any) -> Any:
        if not self._is_in_empty_step:
            self._trusts_mode &= not self._is_evaluating
            if self._session and self._session.data:
                self._session.data.mark_trained()
            if self._count is not None:
                self._count.after_training()
        if self._empty_steps is not None:
            return self._empty_steps.backward(partial(backward, **kwargs), loss)
        return backward(self._session.scaled(loss) if self._session else loss, **kwargs)

    def _optimizer_step(self, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self._empty_steps is not None and self._empty_steps.is_active:
            self._has_skipped_update = self._empty_steps.skip_optimizer_step()
            return None
        result = step(*args, **kwargs)
        self._after_optimizer_step()
        return result

    @uncompiled
    def _after_optimizer_step(self) -> None:
        session = self._session
        if session is not None and session.num_pending and not session.member.has_ended:
            if self._count is not None and self._setup.accelerator.sync_gradients:
                self._count.after_update()
            self._early_corrections.after_optimizer_step(self._num_trained + session.num_pending)

    def _guard_checkpoints(self) -> None:
        """Give this learner its own subdirectory in each checkpoint. Scripts save and load outside the block too."""
        accelerator, hooks = self._setup.accelerator, self._output_hooks
        self._checkpoints = LoopCheckpoints(self.learner_id, hooks)
        if attached.loop_of(accelerator) is None:  # A loop that has trained an earlier stage does this already.
            hooks.override(accelerator, "save_state", self._save_state)
            hooks.override(accelerator, "load_state", self._load_state)

    @uncompiled
    def _save_state(self, save_state: Callable[..., Any], output_dir: Any = None, *args: Any, **kwargs: Any) -> Path:
        state = {"num_updates": self._session.budget.num_taken if self._session else 0, **self.state_dict()}
        # Accelerate asks for the state too, and computing it may read the whole model.
        with temporarily(self, "_loaded", state):
            return self._checkpoints.save(
                self._setup.accelerator, lambda path: save_state(path, *args, **kwargs), output_dir, state
            )

    @uncompiled
    def _load_state(self, load_state: Callable[..., Any], input_dir: Any = None, *args: Any, **kwargs: Any) -> None:
        state = self._checkpoints.load(
            self._setup.accelerator,
            lambda path: load_state(path, *args, **kwargs),
            input_dir,
            plain_state=lambda *_: {"num_updates": self._loaded["global_step"], **self._loaded},
        )
        # If an earlier state has replaced an incomplete one, the script counts on from the one that it has named.
        self._loaded = {"global_step": 0, **self._loaded, "num_updates": state["num_updates"]}

    def _guard_saves(self, missed: MissedTraining) -> None:
        """Keep this learner's saves from replacing a better model that another learner has saved to the same path."""
        accelerator, hooks = self._setup.accelerator, self._output_hooks
        with private_names():
            self._outputs = LoopOutputs(accelerator, self.learner_id, self._result, missed, hooks)

    def _result(self) -> Result:
        assert self._session is not None
        return self._session.member.result()._replace(num_steps=self._num_trained)

    def _check_later_saves(self, session: LoopSession) -> None:
        """Make the model refuse its state dict while it holds an average that lacks the steps before a restart."""
        missed, self._missed_training = self._missed_training, None
        if missed is None or not session.member.num_missed_steps:
            return
        missed.record_end(session.member.learner.global_step)
        model = extract_model_from_parallel(self._setup.model, keep_torch_compile=False)
        uncopied(model.register_state_dict_pre_hook(lambda *_: missed.check(None)))

    def _check_scheduler(self) -> None:
        """Raise an error if the script has not stepped the scheduler between its first two updates."""
        if self._scheduler_step is not None and num_steps(self._setup.scheduler) == self._scheduler_step:
            raise UnsupportedError(
                "The scheduler given to DiLoCo(...) does not step with the optimizer, but the run would advance it "
                "after every update. Call scheduler.step() once per optimizer step, before diloco.step(). If it steps "
                "once per epoch, do not pass it to DiLoCo(...)."
            )
