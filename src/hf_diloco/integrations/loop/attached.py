"""Turns an unmodified Accelerate loop into a learner by hooking its dataloaders, backward passes and optimizer."""

import atexit
import sys
import threading
import weakref
from collections.abc import Callable, Generator
from contextlib import closing
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from accelerate import Accelerator
from accelerate.utils import DistributedType
from torch.optim.optimizer import register_optimizer_step_pre_hook

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.errors import DiLoCoError, LearnerRefusedError
from hf_diloco.integrations.loop.checkpoints import LoopCheckpoints
from hf_diloco.integrations.loop.contract import MAX_LOCAL_STEPS
from hf_diloco.integrations.loop.loaders import (
    Batches,
    OwnBatches,
    find_original,
    intercept,
    likely_training_loader,
    set_pass_length,
)
from hf_diloco.integrations.loop.models import frozen_for_now, is_in_training_mode, trainable
from hf_diloco.integrations.loop.other_loaders import OtherLoaders
from hf_diloco.integrations.loop.trackers import init_trackers
from hf_diloco.integrations.loop.training import AttachedTraining
from hf_diloco.integrations.shared.membership import check_token, inner_optimizer
from hf_diloco.integrations.shared.overrides import Hooks, temporarily
from hf_diloco.integrations.shared.scores import end_reports, report_logged_loss
from hf_diloco.integrations.shared.setup.learner_id import become_learner
from hf_diloco.integrations.shared.setup.refusals import (
    is_earlier_stage,
    is_training_step,
    reject,
    reject_loop,
    say,
)
from hf_diloco.learner.model.parallelism import check_loop_parallelism
from hf_diloco.learner.uncompiled import uncompiled
from hf_diloco.links.base import LearnerLink
from hf_diloco.storage.migrations.frozen_parameters import join_without_frozen

_ATTRIBUTE = "_hf_diloco_loop"  # set on the accelerator, which keeps the loop alive
_OVERRIDDEN = ("prepare", "backward", "save_state", "load_state", "free_memory", "end_training", "init_trackers", "log")


def attach(
    accelerator: Accelerator,
    plugin: DiLoCoPlugin,
    *,
    is_automatic: bool = False,
    link: Callable[[], LearnerLink] | None = None,
    **options: Any,
) -> AttachedLoop:
    """Install the DiLoCo hooks on an accelerator, or update their settings. See ``DiLoCoPlugin.attach``."""
    if not isinstance(accelerator, Accelerator):
        raise TypeError(
            f"attach() takes an accelerate.Accelerator, not a {type(accelerator).__name__}. For a Trainer, call "
            "DiLoCoCallback().attach(trainer)."
        )
    if link is None and not is_automatic:
        check_token(plugin)
    become_learner(plugin)
    earlier = loop_of(accelerator)
    loop = earlier or AttachedLoop(accelerator, plugin)
    loop.configure(plugin, {"link": link, **options}, is_automatic=is_automatic)
    setattr(accelerator, _ATTRIBUTE, loop)
    return loop


def loop_of(accelerator: Accelerator) -> AttachedLoop | None:
    """Return the ``AttachedLoop`` of an accelerator, or None."""
    return getattr(accelerator, _ATTRIBUTE, None)


def detach(accelerator: Accelerator) -> None:
    """Remove the hooks from an accelerator, unless it has already joined the run."""
    if loop := loop_of(accelerator):
        loop.detach_if_idle()


class AttachedLoop:
    """Hooks into an accelerator and joins the run when the script starts its first training loop.

    A loop fetches its first batch before any backward pass, so this class has to guess whether it is a training loop.
    If the guess turns out to be wrong, the source of the batches is switched during the loop.
    """

    def __init__(self, accelerator: Accelerator, plugin: DiLoCoPlugin) -> None:
        self.training: AttachedTraining | None = None
        self._hooks = Hooks()
        self._checkpoints = LoopCheckpoints(plugin.learner_id, self._hooks)
        self.configure(plugin, {}, is_automatic=False)
        self._accelerator = accelerator
        self._thread = threading.get_ident()
        self._loaded: dict[str, int] | None = None  # from load_state, for the next join
        self._is_joining = False
        self._reading: list[Any] = []  # the prepared dataloader of each loop that is running
        self._other_loaders = OtherLoaders(self._reading)
        self._trainable: set[int] = set()  # ids of the parameters that were trainable when they were prepared
        self._has_trained = False  # on the last batch
        self._num_local_steps = 0  # before joining
        self._num_reading_passes = 0  # over the training dataloader, before the first step
        self._trains_on_others = False  # whether the script also trains on other dataloaders
        self._was_in_training_mode = False
        self._trusts_mode = True
        self._max_lookahead: int | None = accelerator.gradient_accumulation_steps + 1  # batches
        self._hooks.callback(intercept(self._intercept))
        for name in _OVERRIDDEN:
            self._hooks.override(accelerator, name, getattr(self, f"_{name}"))
        check_step = weakref.WeakMethod(self._check_step)
        handle = register_optimizer_step_pre_hook(lambda optimizer, *_: (check := check_step()) and check(optimizer))
        self._hooks.callback(weakref.finalize(self, handle.remove))
        self._note_prepared()

    def configure(self, plugin: DiLoCoPlugin, options: dict[str, Any], *, is_automatic: bool) -> None:
        """Set the plugin and options. An ``attach`` call in the script overrides the launcher's settings."""
        if self.training is not None:
            raise DiLoCoError("attach() was called after training had started. Call it before the training loop.")
        self._plugin = plugin
        self._options = options
        self._is_automatic = is_automatic
        self._checkpoints.learner_id = plugin.learner_id

    def detach_if_idle(self) -> None:
        """Remove all hooks, unless this loop has joined or is joining the run."""
        if self.training is None and not self._is_joining and self.is_attached:
            self.detach()

    def detach(self) -> None:
        """Disconnect and remove all hooks."""
        self._reset()
        self._hooks.close()
        vars(self._accelerator).pop(_ATTRIBUTE, None)

    @property
    def is_attached(self) -> bool:
        """Whether this loop is still attached to its accelerator."""
        return loop_of(self._accelerator) is self

    def _intercept(self, loader: Any, own_batches: OwnBatches) -> Batches | None:
        original, num_skipped = find_original(self._accelerator, loader)
        if not any(original is known for known in self._accelerator._dataloaders):
            return None
        return self._batches(original, num_skipped, own_batches)

    def _batches(self, loader: Any, num_skipped: int, own_batches: OwnBatches) -> Generator[Any]:
        """Yield the batches assigned to this learner when training, and the dataloader's own batches otherwise."""
        self._end_batch(loader, is_fed=False)
        set_pass_length(loader, None)
        may_train = self._expects_training(loader) and self._join(loader)
        is_fed = may_train and not self._repeats_reading_pass()
        number = 0
        self._reading.append(loader)
        try:
            while True:
                source = self._source(is_fed, own_batches, num_skipped, number)
                with closing(source):
                    for batch in source:
                        number += 1
                        self._has_trained = False
                        if self.training and not is_fed and torch.is_grad_enabled() and not self._is_evaluating():
                            self._other_loaders.after_fetch(loader)
                        yield batch
                        self._end_batch(loader, is_fed=is_fed)
                        if self._only_reads() if is_fed else self._starts_training(loader):
                            break
                    else:
                        if may_train and not is_fed and self.training and not self.training.has_stepped:
                            self._num_reading_passes += 1
                        return
                if not is_fed:
                    loader.end()  # Accelerate does this only after the last batch
                set_pass_length(loader, None)
                is_fed = not is_fed
        except GeneratorExit:
            if is_fed and self.training is not None:
                self.training.after_break()
            raise
        finally:
            self._reading.remove(loader)

    def _end_batch(self, loader: Any, *, is_fed: bool) -> None:
        self._checkpoints.check_renamed()
        training = self.training
        if training:
            training.member.heartbeat.beat()
        # A step involves all ranks, but rank 0 may evaluate alone.
        if training and (loader is training.dataloader or training.num_ranks == 1 or self._trains_on_others):
            training.end_batch(is_fed=is_fed)

    def _source(self, is_fed: bool, own: OwnBatches, num_skipped: int, number: int) -> Generator[Any]:
        if is_fed and self.training is not None:
            yield from self.training.batches(own, num_skipped, number)
        else:
            yield from islice(own(), number, None)

    def _in_training_mode(self) -> bool:
        unwrap = partial(self._accelerator.unwrap_model, keep_torch_compile=False)
        models = [self.training.model] if self.training else map(unwrap, self._accelerator._models)
        is_training = any(map(is_in_training_mode, models))
        self._was_in_training_mode |= is_training
        return is_training

    def _expects_training(self, loader: Any) -> bool:
        accelerator = self._accelerator
        expected = self.training.dataloader if self.training else likely_training_loader(accelerator._dataloaders)
        evaluates = self._is_evaluating()
        return loader is expected and torch.is_grad_enabled() and bool(accelerator._optimizers) and not evaluates

    def _is_evaluating(self) -> bool:
        # from_pretrained returns a model in evaluation mode, and some scripts train it that way.
        return not self._in_training_mode() and self._was_in_training_mode and self._trusts_mode

    def _repeats_reading_pass(self) -> bool:
        """Return whether a resumed script only read this pass the first time. It would look like skipped batches."""
        has_stepped = self.training is not None and self.training.has_stepped
        return not has_stepped and self._num_reading_passes < (self._loaded or {}).get("num_reading_passes", 0)

    def _only_reads(self) -> bool:
        """Return whether the loop only reads data, i.e. it has fetched several batches without a backward pass."""
        limit = self._max_lookahead
        return limit is not None and self.training is not None and self.training.num_untrained > limit

    def _starts_training(self, loader: Any) -> bool:
        """Return whether a loop that was assumed not to be a training loop has started training."""
        training = self.training
        if training is None:
            return self._num_local_steps > 0 and self._join(loader)
        if not self._has_trained:
            return False
        if loader is not training.dataloader:
            self._trains_on_others = True
            return False
        self._trusts_mode = False
        self._max_lookahead = None
        return True

    def _join(self, loader: Any) -> bool:
        """Join the run if needed. Returns False if the current training loop should run locally instead."""
        if self.training is not None:
            return True
        if not self.is_attached or (self._is_automatic and is_earlier_stage()):
            self.detach()
            return False
        start = partial(
            AttachedTraining,
            self._accelerator,
            self._plugin,
            loader,
            reading=self._reading,
            other_loaders=self._other_loaders,
            loaded=self._loaded,
            num_updates=min(self._num_local_steps, 1),
            save_checkpoint=self._save_unasked,
            **self._options,
        )
        frozen = frozen_for_now(self._accelerator, self._trainable)
        with temporarily(self, "_is_joining", True):
            try:
                with trainable(frozen):
                    self.training = start()
            except LearnerRefusedError as refusal:
                if not frozen:
                    raise
                self.training = join_without_frozen(start, refusal)
        self._checkpoints.protect(self._accelerator, self.training.member)
        atexit.register(self._at_exit)
        return True

    @uncompiled
    def _check_step(self, optimizer: Any) -> None:
        """Exit with an error if an optimizer step would not be synchronized with the run."""
        training = self.training
        if threading.get_ident() != self._thread or (training is not None and training.owns_step(optimizer)):
            return
        if training is not None and not training.is_open:
            if training.is_after_run and is_training_step(optimizer):
                training.begin_later_stage()
            return
        if not is_training_step(optimizer):
            return
        if training is not None:
            reject_loop(f"a second optimizer ({type(optimizer).__name__}) trains outside the run")
        is_deepspeed = self._accelerator.distributed_type == DistributedType.DEEPSPEED
        is_prepared = is_deepspeed or any(inner_optimizer(one) is optimizer for one in self._accelerator._optimizers)
        if is_prepared and self._reading and (is_deepspeed or self._num_local_steps < MAX_LOCAL_STEPS):
            self._num_local_steps += 1  # the loop joins when it asks for its next batch
        elif self._is_automatic and is_earlier_stage():
            self.detach()
        elif is_prepared:
            reject_loop("its batches do not come from a dataloader that accelerator.prepare returned")
        else:
            reject_loop(f"its optimizer ({type(optimizer).__name__}) was not passed to accelerator.prepare")

    def _prepare(self, prepare: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        check_loop_parallelism()
        num_optimizers = len(self._accelerator._optimizers)
        prepared = prepare(*args, **kwargs)
        if self.training is not None and len(self._accelerator._optimizers) > num_optimizers:
            self.training.begin_later_stage()
        self._note_prepared()
        return prepared

    def _note_prepared(self) -> None:
        self._in_training_mode()
        for model in self._accelerator._models:
            self._trainable.update(id(one) for one in model.parameters() if one.requires_grad)

    def _backward(self, backward: Callable[..., Any], loss: Any, **kwargs: Any) -> Any:
        self._has_trained = True
        if self.training is None:
            return backward(loss, **kwargs)
        return self.training.backward(partial(backward, **kwargs), loss)

    @uncompiled
    def _save_state(self, save_state: Callable[..., Any], output_dir: Any = None, *args: Any, **kwargs: Any) -> Any:
        training = self.training
        state = training.state_dict() if training else self._loaded or {"num_updates": 0}
        if self._num_reading_passes:
            state["num_reading_passes"] = self._num_reading_passes
        if training and training.is_idling and self._checkpoints.is_earlier(self._accelerator, output_dir, state):
            say(f"{output_dir} is kept as it was saved during training, because this step has trained nothing.")
            return Path(output_dir)
        return self._checkpoints.save(
            self._accelerator, lambda path: save_state(path, *args, **kwargs), output_dir, state
        )

    def _save_unasked(self) -> str | None:
        """Save a checkpoint on preemption, on a failure or for ``--save-every``, where the script would save it."""
        assert self.training is not None
        is_needed = self.training.member.learner.has_failed
        path = [self._checkpoints.path_for(self._accelerator, self.training.num_updates, is_needed=is_needed)]
        if self._accelerator.num_processes > 1:  # scripts may save on rank 0 alone
            dist.broadcast_object_list(path, src=0)
        return None if path[0] is None else str(self._accelerator.save_state(str(path[0])))

    @uncompiled
    def _load_state(self, load_state: Callable[..., Any], input_dir: Any = None, *args: Any, **kwargs: Any) -> None:
        training = self.training
        if training is not None:
            training.amend()
        if training is not None and training.is_open:
            if training.has_stepped:
                training.leave(permanently=True)  # e.g. after early stopping, to load the best checkpoint
                training.contract.has_loaded = True
            elif training.member.learner.global_step:  # the run did not start from this model
                self._reset()
            else:
                reject(
                    "accelerator.load_state would overwrite the parameters that the run has started from. Call it "
                    "before the first loop over the training dataloader, and start a new run."
                )
        self._loaded = self._checkpoints.load(
            self._accelerator, lambda path: load_state(path, *args, **kwargs), input_dir
        )
        if self.training is not None:
            end_reports(self.training.member)
            self.training.outputs.after_load(is_global=bool(self._loaded.get("holds_global")))

    @uncompiled
    def _free_memory(self, free_memory: Callable[..., Any], *objects: Any) -> Any:
        """Reset the DiLoCo state so that the script can prepare new objects, e.g. after an out-of-memory error."""
        if self.training is not None and self.training.is_open:
            self._reset()
        elif self.training is not None:
            self.detach()
        return free_memory(*objects)

    def _init_trackers(self, original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        init_trackers(self._accelerator, self._plugin.learner_id, original, *args, **kwargs)

    @uncompiled
    def _log(self, log: Callable[..., Any], values: dict[str, Any], *args: Any, **kwargs: Any) -> Any:
        if self.training is not None:
            report_logged_loss(self.training.member, values)
        return log({**(self.training.member.learner.metrics() if self.training else {}), **values}, *args, **kwargs)

    @uncompiled
    def _end_training(self, end_training: Callable[[], None]) -> None:
        if sys.exc_info()[0] is None:
            self.leave(permanently=True, loads_global=True)
        elif self.training is not None:
            self.training.session.close(sys.exc_info()[1])
        end_training()

    def leave(self, *, permanently: bool, loads_global: bool = False) -> None:
        """Send the unmerged steps to the syncer and disconnect. Does nothing if the run has already ended."""
        if self.training is not None and (self.training.num_ranks == 1 or dist.is_initialized()):
            self.training.leave(permanently=permanently, loads_global=loads_global)
            end_reports(self.training.member)
            if permanently:
                self.training.contract.check_end(self.training.num_updates)

    def _at_exit(self) -> None:
        # The exit code is unknown here, so the run must expect a restart. Skip leaving after an exception, because the
        # ranks may be out of sync.
        if not hasattr(sys, "last_value"):
            self.leave(permanently=False)
            if self.training is not None:
                self.training.at_exit()
        elif self.training is not None and self.training.num_ranks == 1:
            self.training.session.close(sys.last_value)
        elif self.training is not None and (feed := self.training.member.feed) and not self.training.member.has_ended:
            feed.report_part_failure(sys.last_value)

    def _reset(self) -> None:
        atexit.unregister(self._at_exit)
        if self.training is not None:
            self.training.remove()
        self.training = None
        self._loaded = None
        self._num_local_steps = 0
