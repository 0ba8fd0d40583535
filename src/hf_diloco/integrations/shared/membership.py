"""A learner's life cycle, shared by the Trainer and Accelerate integrations."""

import os
import threading
import time
import warnings
import weakref
from collections.abc import Callable
from dataclasses import replace
from types import FrameType
from typing import Any

from accelerate.optimizer import AcceleratedOptimizer
from torch import nn

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.data.partition.datasets import num_shards_of
from hf_diloco.data.readers.batch import Batch
from hf_diloco.data.tokens import Count, TokenCounter
from hf_diloco.errors import ConfigError, DiLoCoWarning, UnsupportedError
from hf_diloco.integrations.shared.clipping import GradientClipping
from hf_diloco.integrations.shared.data_session import DataSession
from hf_diloco.integrations.shared.distribution import DescribeSource
from hf_diloco.integrations.shared.division.decision import BatchDivision, Verdict
from hf_diloco.integrations.shared.overrides import Hooks
from hf_diloco.integrations.shared.saving.model_files import ConfigFiles, model_files
from hf_diloco.integrations.shared.saving.results import Result
from hf_diloco.integrations.shared.schedules import (
    ScheduleFollower,
    check_scheduler,
    declared_steps,
    has_set_rate,
    unwrap,
)
from hf_diloco.integrations.shared.setup.arguments import check_optimizer, refuse_pruning
from hf_diloco.integrations.shared.setup.joined import mark_joined
from hf_diloco.integrations.shared.setup.rank_store import is_first_rank
from hf_diloco.integrations.shared.setup.run_date import stop_asking_for_date, use_run_date
from hf_diloco.integrations.shared.shutdown import Shutdown
from hf_diloco.integrations.shared.tracker_runs import prepare_trackers, rename_started_run
from hf_diloco.integrations.shared.training_spec import describe_training
from hf_diloco.learner.data.feed import DataFeed
from hf_diloco.learner.description import JoiningScript
from hf_diloco.learner.follower import Follower
from hf_diloco.learner.leader import Leader
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.learner.notice import Notice
from hf_diloco.learner.optimizer.momentum import is_scalable
from hf_diloco.learner.optimizer.step_hooks import undo_after_errors
from hf_diloco.learner.optimizer.step_scaling import largest_rate
from hf_diloco.learner.optimizer.warm_up import has_optimizer_state
from hf_diloco.learner.preemption import Preemption
from hf_diloco.learner.randomness import LearnerRandomness
from hf_diloco.learner.ranks.agreement import ranks_of_this_learner
from hf_diloco.learner.ranks.groups import hang_timeout_of_rank
from hf_diloco.learner.ranks.stop_vote import StopVote
from hf_diloco.learner.uncompiled import uncompiled
from hf_diloco.links.base import LearnerLink
from hf_diloco.links.port.token import read_token
from hf_diloco.processes.heartbeat import Heartbeat
from hf_diloco.protocol.schedule import LENGTH_TOLERANCE

_STEPS_WITHOUT_TOKENS = 10  # in a row
_HOW_TO_CONTINUE = (
    "To train the rest, start the script as a new learner without its checkpoint, or extend the run if it has ended."
)

# A script that neither `launch` nor `join` has started prepares its data between this import and joining.
if os.environ.get("HF_DILOCO_SYNCER"):
    use_run_date()
    prepare_trackers()


def check_token(plugin: DiLoCoPlugin) -> None:
    """Validate the auth token on rank 0, so that ``ConfigError`` is raised before the model is loaded."""
    if is_first_rank():
        read_token(plugin.read_token())


class Membership:
    """Manages the participation of a learner in a run, from joining to leaving.

    Every rank must call :meth:`join`, then :meth:`step` after each optimizer step, and finally :meth:`end`. Only rank 0
    connects to the syncer. If an exception prevents :meth:`end`, the connection is closed on garbage collection.
    :attr:`data` reads the training data, and :attr:`shutdown` finishes, leaves and handles preemption.

    Args:
        model: The module whose ``forward`` receives the batches.
        plugin: The syncer's address and this learner's id.
        script: The script's length, optimizer and checkpoint.
        link: The connection to the syncer. Defaults to a network connection.
        is_training: A function that returns whether a stack frame, or else its caller, is inside the training loop.
        source: A function that returns the training data ``Source``, or None if the data is not distributed.
        own_epoch: A function that returns the script's epoch. Used to measure overlap if the data is not distributed.
        known_loss: What the type of the trainer says about dividing the device batch.

    Raises:
        ConfigError: This process is already training with the same learner id.
    """

    def __init__(
        self,
        model: nn.Module,
        plugin: DiLoCoPlugin,
        script: JoiningScript,
        *,
        link: LearnerLink | None = None,
        is_training: Callable[[FrameType | None], bool],
        source: DescribeSource | None = None,
        own_epoch: Callable[[], int] = lambda: 0,
        known_loss: Verdict | None = None,
    ) -> None:
        _check_alone(plugin)
        check_scheduler(script.scheduler)
        mark_joined()
        rename_started_run(plugin.learner_id)
        self._is_training = is_training
        self._thread = threading.get_ident()
        self.preemption = Preemption(is_training)
        self.heartbeat = Heartbeat()
        self._plugin = plugin
        scheduler = script.scheduler
        self._schedule = ScheduleFollower(scheduler if script.steps_scheduler else None)
        self.followed_schedulers: Callable[[], list[Any]] = lambda: [scheduler]
        self._resumed_at = script.resumed_at
        # The run had taken this many global steps since the script's checkpoint when the learner joined.
        self.num_missed_steps = 0
        self.has_edited_final_model = False
        self._joined_at = time.monotonic()
        self._versions: object = None  # global fragment versions at the last has_new_merges() call
        self._optimizer = inner_optimizer(script.optimizer)
        if getattr(script.optimizer, "scaler", None) is not None:
            # With fp16, Accelerate calls the `step` that the inner optimizer had when it was prepared.
            undo_after_errors(script.optimizer, self._optimizer)
        self.token_counter = TokenCounter(model)
        self._num_tokens, self._num_tokenless = 0, 0  # in total; consecutive updates without any
        self._ranks = ranks_of_this_learner()
        self._stop_vote = StopVote(self._ranks, self.preemption.requested, Notice.of(plugin).short_step_seconds)
        parameters = ModelParameters(model, self._ranks.bulk, self._optimizer)
        self.parameters = parameters
        check_optimizer(self._optimizer, parameters.trainable)
        files = model_files(parameters, script.processing_class)
        self._randomness: LearnerRandomness  # after joining
        self.data = DataSession(source, plugin, self._ranks.size)
        stop_asking_for_date()
        self.division = BatchDivision(
            model,
            self.data.source,
            script.step._replace(is_scalable=is_scalable(self._optimizer)),
            plugin.divide_batch,
            known=known_loss,
            accelerator=script.accelerator,
            gather=self.data.gather,
        )
        self.learner: Leader | Follower
        if self._ranks.rank == 0:
            counts_batches = script.steps_from_epochs and not script.step.num_by_hand
            script = replace(
                script,
                step=self.division.step,
                optimizer=self._optimizer,
                source=self.data.source,
                why_undivided=self.data.why_undivided,
                num_shards=num_shards_of(plugin),
                files=files,
                training=describe_training(
                    self._optimizer, scheduler, script.total_steps, script.phases[1], counts_batches=counts_batches
                ),
            )
            self.learner = Leader(parameters, plugin, script, link=link, ranks=self._ranks)
        else:
            self.learner = Follower(parameters, plugin, ranks=self._ranks, optimizer=self._optimizer)
        self.position = self.learner.position
        self.position.num_script_steps = script.total_steps or 0
        self.position.num_scheduled_steps = declared_steps(scheduler, "num_training_steps") // unwrap(scheduler)[1]
        self.position.phases = script.phases
        self.learner.flush_count = self.token_counter.flush
        self.data.attach(model, self.learner, own_epoch)
        if not (parameters.repeats_batch or parameters.splits_sequences):  # parts of different examples may be equal
            self.token_counter.on_inputs = self.data.overlap.observe
        send_files = self.learner.update_files if isinstance(self.learner, Leader) else None
        self._files = ConfigFiles(parameters, files, send_files)
        self.shutdown = Shutdown(
            self.learner,
            plugin,
            self._ranks,
            preemption=self.preemption,
            heartbeat=self.heartbeat,
            stop_vote=self._stop_vote,
            files=self._files,
            data=self.data,
        )
        self._hooks = Hooks()
        # An override refers to its object only weakly.
        self._clipping = GradientClipping(script.accelerator, self._optimizer, self.learner, self._hooks)
        if pruning := refuse_pruning(model):
            self._hooks.callback(pruning.remove)
        self._close = weakref.finalize(self, self.learner.close)
        self._stop_heartbeat = weakref.finalize(self, self.heartbeat.stop)

    def join(self) -> None:
        """Join the run and block until it starts. Raises ``JoinError`` on failure and ``SystemExit`` if preempted."""
        try:
            _memberships[self._plugin.syncer, self._plugin.learner_id] = self
            has_resumed = self._resumed_at > 0 or has_optimizer_state(self._optimizer)
            self.preemption.watch()
            self.heartbeat.start(hang_timeout_of_rank(self._plugin.hang_timeout_seconds), self.learner.report_alive)
            if not self.learner.join(interrupted=self.shutdown.interrupted):
                self.shutdown.drain()
                self.shutdown.depart()
                self.preemption.exit()
            if self.learner.must_send_files:
                self._files.send_all()
            self.num_missed_steps = max(self.learner.global_step - self._resumed_at, 0)
            first_step = 0 if self._resumed_at else self.learner.global_step
            self._randomness = LearnerRandomness(self.learner.learner_id, first_step)
            self._randomness.update()
            self._watch_rate(has_resumed=self._ranks.any(has_resumed))
            batch_share = self.division.first_share(self.learner)
            has_data = self.data.open(self.learner, self.parameters, self._resumed_at, batch_share)
            # A script that reads its data by itself cannot be kept from its first step.
            if not has_data or (
                self.feed is not None and self.position.has_all_work and not self.learner.has_next_step()
            ):
                self.shutdown.finish()
        except BaseException:  # includes Ctrl-C while waiting for the start
            self.end()
            raise
        self._schedule.follow(self.position.script_step)
        self.token_counter.attach()
        self._stop_vote.begin_step()

    def _watch_rate(self, *, has_resumed: bool) -> None:
        # The learner must not keep this object alive, because its collection closes the connection.
        method = weakref.WeakMethod(self.rate_follows_run)

        def follows_run() -> bool:
            check = method()
            return check is None or check()

        self.learner.script_rate.begin(
            follows_run,
            self.learner.schedule.rate_limit,
            is_late=self.learner.global_step > 0,
            has_resumed=has_resumed,
            is_first_rank=self._ranks.rank == 0,
        )

    def rate_follows_run(self) -> bool:
        """Return whether the optimizer's present rate comes from a scheduler that follows the run."""
        rate = largest_rate(self._optimizer)
        return any(has_set_rate(scheduler, rate) for scheduler in self.followed_schedulers())

    @property
    def has_ended(self) -> bool:
        """Whether the learner has finished or left."""
        return self.shutdown.has_ended

    @property
    def holds_global(self) -> bool:
        """Whether the model holds the final global parameters."""
        return self.shutdown.holds_global

    @property
    def stop_requested(self) -> bool:
        """Whether this learner is being preempted."""
        return self.shutdown.stop_requested

    @property
    def feed(self) -> DataFeed | None:
        """The source of this learner's batches, if the run distributes data."""
        return self.data.feed

    @uncompiled
    def next_batch(self) -> Batch | None:
        """Return the next batch assigned to this learner, or None if training has ended."""
        if self.has_ended:
            return None
        step = self.position.schedule_step
        batch = self.data.next_batch()
        if batch is None:
            self.shutdown.finish()
        elif self.position.schedule_step != step:  # the run has advanced while this learner waited for data
            self._schedule.follow(self.position.script_step)
        return batch

    def result(self) -> Result:
        """Return a ``Result`` for the current parameters, used to decide whether a save may overwrite other files."""
        return Result(self.holds_global, self._joined_at, self.learner.global_step, run_key=self.learner.run_key)

    def has_peers(self) -> bool:
        """Return whether any other learner has ever joined the run. Must be called on all ranks."""
        return self._ranks.any(isinstance(self.learner, Leader) and self.learner.has_peers)

    def has_new_merges(self) -> bool:
        """Return whether the global model has changed since the last call. Call this on all ranks."""
        previous = self._versions
        self._versions = self.learner.versions if isinstance(self.learner, Leader) else None
        return self._ranks.any(self._versions != previous)

    def step(self, *, loss: float | None = None, was_skipped: bool = False) -> bool:
        """Record an optimizer step and synchronize the fragments that are due. Call this after clearing gradients.

        Args:
            loss: The latest training loss.
            was_skipped: Whether the optimizer skipped this step because the fp16 gradients overflowed.

        Returns:
            False if training should stop. :attr:`holds_global` then indicates whether the global model was loaded.

        Raises:
            UnsupportedError: The updates cannot be merged, because no tokens were counted or the parameters changed.
        """
        continues = self.record_step(loss=loss, is_last=False, was_skipped=was_skipped)
        if not continues:
            self.shutdown.finish()
        return continues

    @uncompiled
    def record_step(self, *, loss: float | None, is_last: bool, was_skipped: bool) -> bool:
        """Do the work of :meth:`step`, but let the caller finish. ``is_last`` marks the last step of its loop.

        Returns:
            Whether the run has another step for this learner. It has none if ``Position.has_step_left`` is false, if
            the syncer confirms ``Position.expects_end`` or sends ``Stop``, or if no data is left. All ranks agree.
        """
        count = Count(1, self.token_counter.skip_step()) if was_skipped else self.token_counter.end_step(wait=is_last)
        continues = True
        self.parameters.check_trainable()
        self._randomness.update()
        self._check_tokens(count, is_last)
        self._stop_vote.after_step()
        self._files.step()
        self.data.commit(was_skipped=was_skipped)
        if not was_skipped:
            continues = self.learner.step(count.tokens, loss=loss, steps=count.steps)
        # In a run by epochs, `refill` also fetches the final progress.
        if self.feed is not None and not is_last and (continues or self.position.is_by_epochs):
            continues = self.feed.refill() and continues
        if self.data.epoch_tracker is not None:
            self.data.epoch_tracker.update(was_skipped=was_skipped)
        if not was_skipped and (continues or not self.position.is_by_epochs):
            self._schedule.follow(self.position.script_step)
        self._stop_vote.begin_step()
        return continues

    def evaluate(self, evaluate: Callable[[], tuple[float, float] | None] | None) -> None:
        """Evaluate the global model if the syncer requests it. ``evaluate`` returns a loss and a score to minimize."""
        if not self.learner.evaluates() or self.has_ended or self.stop_requested:
            return
        found = None
        if evaluate is not None:
            with self.learner.published():
                found = evaluate()
        if not self.stop_requested:  # preemption may have aborted it
            self.learner.report_evaluation(*(found or (None, None)))
        self.catch_up()

    def catch_up(self) -> None:
        """Move the schedule to where the run has got during an evaluation. Call this on all ranks."""
        if not (self.has_ended or self.stop_requested) and self.learner.catch_up():
            if self.data.epoch_tracker is not None and self.position.is_by_epochs:
                self.data.epoch_tracker.update()
            self._schedule.follow(self.position.script_step)

    def _check_tokens(self, count: Count, is_last: bool) -> None:
        """Raise an error if no tokens were counted for several steps, because such steps would never be merged."""
        if self.parameters.splits_sequences and self._ranks.rank:  # its part of each sequence may be all padding
            return
        self._num_tokens += count.tokens
        self._num_tokenless = 0 if count.tokens else self._num_tokenless + count.steps
        if self._num_tokenless >= _STEPS_WITHOUT_TOKENS or (is_last and not self._num_tokens):
            raise UnsupportedError(
                f"Nothing can be merged, because no tokens were counted in {self._num_tokenless} updates. Call the "
                "model itself (model(**batch)) with gradients enabled, not one of its submodules or methods. To "
                "train several modules, wrap them in one whose forward method calls them."
            )

    def end_loop(self) -> None:
        """Wait for the final global parameters after the training loop exits, and warn if it exited too early."""
        if self._ranks.rank == 0 and (warning := self._describe_early_end()):
            warnings.warn(warning, DiLoCoWarning, stacklevel=5)
        self.shutdown.finish()

    def _describe_early_end(self) -> str | None:
        learner, position = self.learner, self.position
        if self.feed is not None and position.is_by_epochs:
            num_missing = (position.length - position.latest_num_read) // self.feed.spec.num_copies
            return (
                f"Learner {learner.learner_id} ran out of epochs or steps while the run had {num_missing:,} "
                f"{self.feed.source.spec.unit} left. It waits for the other learners. {_HOW_TO_CONTINUE} If the script "
                "has a `with DiLoCo(...)` block, put the whole epoch loop inside it, or call diloco.leave() to exit "
                "without waiting."
            )
        if not position.length or position.share >= 1 - LENGTH_TOLERANCE:
            return None
        if not position.has_script_length:
            reached = f"{position.share:.0%} of the run's tokens"
            remedy = "To train all tokens, raise the script's number of steps."
        elif position.counts_recipe_steps:
            reached = f"{round(position.share * position.length):,} of the recipe's {position.length:,} steps"
            remedy = _HOW_TO_CONTINUE
        else:
            reached = f"step {learner.global_step} of {learner.total_steps}"
            remedy = (
                f"To train all steps, set max_steps={learner.total_steps} for Trainer, or put the whole epoch loop "
                "inside the `with DiLoCo(...)` block."
            )
        return (
            f"Learner {learner.learner_id} ran out of epochs, steps or data at {reached}. It waits for the other "
            f"learners. {remedy}"
        )

    def end(self) -> None:
        """Remove the hooks and close the connection to the syncer. Safe to call more than once."""
        self.shutdown.has_ended = True
        self._stop_heartbeat()
        self.token_counter.detach()
        self.division.close()
        self._hooks.close()
        self.data.close()
        self._close()  # runs Leader.close once, now or earlier
        self.preemption.end()

    def __str__(self) -> str:
        return f"[learner {self._plugin.learner_id} · step {self.position.run_step}]"


# The latest membership of each learner in this process.
_memberships: weakref.WeakValueDictionary[tuple[str | None, int | None], Membership] = weakref.WeakValueDictionary()


def current_membership() -> Membership | None:
    """Return the membership of this process that is still open. If there are several, prefer this thread's."""
    members = [member for member in _memberships.values() if member._close.alive]
    return max(members, key=lambda member: member._thread == threading.get_ident(), default=None)


def _check_alone(plugin: DiLoCoPlugin) -> None:
    """Raise an error if this learner is already training in this process, and clean up after a failed attempt."""
    other = _memberships.get((plugin.syncer, plugin.learner_id))
    if other is None or other.has_ended:
        return
    if other._is_training(None):
        raise ConfigError(
            f"This process is already learner {plugin.learner_id} of the run at {plugin.syncer}, and a run trains one "
            "model. Wrap several models in one module with one optimizer, or start a syncer for each model and "
            "select it with DiLoCoPlugin(syncer=...)."
        )
    # Training has raised, but a notebook keeps the exception and thus the Trainer alive.
    if other._thread == threading.get_ident():
        other.end()


def inner_optimizer(optimizer: Any) -> Any:
    """Unwrap an ``AcceleratedOptimizer``."""
    return optimizer.optimizer if isinstance(optimizer, AcceleratedOptimizer) else optimizer
