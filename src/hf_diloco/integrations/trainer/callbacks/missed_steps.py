"""Shows a callback the steps that it waits for, if a new process has skipped them.

A callback may freeze a layer at step 0 and unfreeze it at step 10. If its process joins at step 40, Trainer counts
0, 41, 42, 43. During the same steps, that callback sees 0, 10, 11, 43. Only its step events see these counts, so logs,
checkpoints and the other callbacks follow the run.

Only ``on_step_begin`` is replayed. In the later events, callbacks save, evaluate and record the count, so they need a
plain integer, and must not overwrite the results of step 10. Those events are replayed only for a callback that has
itself frozen a parameter. If a callback switches something on in a replayed step, such as a profiler, and waits for
the end of a skipped step, it is switched off again.

What a callback writes into the model in a replayed step is undone in the fragments that already have that step. The
same holds for what it writes into trained weights in ``on_train_begin``, or in ``on_step_begin`` after testing for step
0. The rest of step 0 is exempt: every callback sees it, also one that must mask pruned weights at each step.
"""

import logging
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Set
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
from transformers import TrainerCallback, TrainerState
from transformers.trainer_callback import CallbackHandler

from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.integrations.shared.overrides import Hooks
from hf_diloco.integrations.shared.setup.rank_store import is_first_rank
from hf_diloco.integrations.trainer.callbacks.merged_steps import MergedSteps
from hf_diloco.integrations.trainer.callbacks.switches import Switches, attributes_of
from hf_diloco.integrations.trainer.callbacks.watched_step import Comparisons, WatchedStep, save_plain_steps
from hf_diloco.learner.model.stash import Backup

logger = logging.getLogger(__name__)

STEP_EVENTS = ("on_step_begin", "on_substep_end", "on_pre_optimizer_step", "on_optimizer_step", "on_step_end")
# A callback that has missed more steps than this is taken to be periodic.
MAX_MISSED_STEPS = 16

# The ranks identify a callback by its class, and by its place among the callbacks of that class.
_Key = tuple[str, int]


class CatchUp:
    """Chooses the steps that one callback sees, until it has seen a step of the run and missed nothing before it.

    Attributes:
        step: The count at which the current step begins for the callback.
        is_awaited: Whether that is a skipped step which the callback has asked for.
        is_done: Whether the callback sees Trainer's own count from now on.
        may_miss: Whether the callback may wait for a step that it will not see.
    """

    def __init__(self, step: int, resumed_at: int) -> None:
        self.step = step
        self.is_awaited = self.is_done = self.may_miss = False
        self._resumed_at = self._first_open = resumed_at
        self._awaited: set[int] = set()
        self._exact: set[int] = set()
        self._seen: set[int] = set()

    @property
    def is_exact(self) -> bool:
        """Whether the current step is a skipped one that the callback has tested for equality."""
        return self.is_awaited and self.step in self._exact

    def record(self, comparisons: Comparisons) -> None:
        """Add what the callback has asked on one rank during the current step."""
        self._awaited |= comparisons.equal
        self._exact |= comparisons.equal
        self.may_miss |= comparisons.is_incomplete
        # A bound may hide a test for equality. Later bounds are ignored, because periodic callbacks move theirs.
        if self.step == 0:
            self._awaited |= comparisons.below

    def advance(self, trainer_step: int) -> None:
        """Choose the next step, which Trainer begins at ``trainer_step``."""
        self._seen.add(self.step)
        was_behind = self.step + 1 < trainer_step
        if was_behind:
            self._first_open = self.step + 1
        missed = {step for step in self._awaited if self._resumed_at <= step < trainer_step}
        due = {step for step in missed if step >= self._first_open and step != self.step}
        if len(missed) > MAX_MISSED_STEPS or not (due or was_behind):
            self.is_done = True
            self.may_miss |= not missed <= self._seen
        # The step after an awaited one shows what the callback waits for next.
        self.step = self.step + 1 if self.is_awaited else min(due, default=trainer_step)
        self.is_awaited = self.step in due


class MissedSteps:
    """Watches the callbacks during the first steps of a process that skips steps. Create it on all ranks."""

    def __init__(
        self, handler: CallbackHandler, member: Membership, skipped: range, hooks: Hooks, merged: MergedSteps
    ) -> None:
        self.is_done = False
        self.handler = handler
        self._member = member
        self._skipped = skipped
        self._merged = merged
        self._trained = member.parameters.trainable.values()
        self._backup = Backup(member.parameters.run_tensors)
        hooks.callback(self._backup.close)
        self._start_backup = Backup(lambda: member.parameters.stored)
        hooks.callback(self._start_backup.close)
        self._freezers: set[int] = set()
        self._keys: dict[int, _Key] = {}
        self._catch_ups: dict[_Key, CatchUp] = {}
        self._comparisons: defaultdict[_Key, Comparisons] = defaultdict(Comparisons)
        self._switched_on: dict[_Key, Switches] = {}  # in the current step
        self._has_begun = False
        # Trainer is in the middle of `on_train_begin`, so that event does not pass through `deliver`.
        self._first_hooks = hooks.enter_context(Hooks())
        for callback in handler.callbacks:
            if is_own_code(callback.on_train_begin):
                self._watch_train_begin(callback)

    @property
    def doubtful_callbacks(self) -> list[str]:
        """The names of the callbacks that may wait for a step that they will not see."""
        return sorted({name for (name, _), catch_up in self._catch_ups.items() if catch_up.may_miss})

    def after_step(self, trainer_step: int) -> None:
        """Choose the step that each callback sees next."""
        if self.is_done:
            return
        self._merged.update()
        # Rank 0 may be the only one to compare the count.
        for of_rank in self._member.data.gather(dict(self._comparisons)):
            for key, comparisons in of_rank.items():
                self._catch_ups[key].record(comparisons)
        self._comparisons.clear()
        self._switched_on.clear()
        self._backup.close()
        self._start_backup.close()
        for catch_up in self._catch_ups.values():
            if not catch_up.is_done:
                catch_up.advance(trainer_step)
        self.is_done = all(catch_up.is_done for catch_up in self._catch_ups.values())

    def _begin(self, step: int) -> None:
        self._has_begun = True
        counts: Counter[str] = Counter()
        for callback in filter(acts_on_steps, self.handler.callbacks):
            name = type(callback).__name__
            self._keys[id(callback)] = name, counts[name]
            counts[name] += 1
        for keys in self._member.data.gather(list(self._keys.values())):
            self._catch_ups.update({key: CatchUp(step, self._skipped.start) for key in keys})

    def deliver(self, callback: TrainerCallback, event: str, state: TrainerState, send: Callable[..., None]) -> None:
        """Call ``send`` with the count that a callback sees in an event, and with whether it ``may_stop`` training."""
        self._first_hooks.close()
        if event in STEP_EVENTS and not self._has_begun:
            self._begin(state.global_step)
        key = self._keys.get(id(callback)) if event in STEP_EVENTS else None
        with self._noting_freezes(callback):
            # Callbacks recognize the last step by its count.
            if key is None or self._catch_ups[key].is_done or state.global_step >= state.max_steps:
                send(state.global_step)
            else:
                self._replay(callback, event, state.global_step, send)

    def _replay(self, callback: TrainerCallback, event: str, count: int, send: Callable[..., None]) -> None:
        key = self._keys[id(callback)]
        catch_up, comparisons = self._catch_ups[key], self._comparisons[key]
        num_ended, is_first_event = int(event == "on_step_end"), event == "on_step_begin"
        has_frozen = id(callback) in self._freezers
        is_watched = is_first_event or (has_frozen and not all(one.requires_grad for one in self._trained))
        is_behind = catch_up.step + num_ended < count
        if is_behind and is_first_event:
            self._announce(key, catch_up.step)
        if is_first_event or has_frozen:
            count = catch_up.step + num_ended
        # This covers all events, because `on_step_begin` may only set a flag for a later one.
        may_repeat_edit = is_behind and _has_own_code(callback, event)
        repeats_start = is_first_event and count == 0 and _has_own_code(callback, event)
        if repeats_start:
            self._start_backup.take()
        asked = Comparisons()
        with self._undoing_edits(catch_up.step, event) if may_repeat_edit else nullcontext():
            # A callback is most likely to store the count of the step that it has waited for, so that is a plain int.
            if is_watched and not catch_up.is_awaited:
                _send_watched(send, WatchedStep(count, catch_up.step, asked))
            elif is_first_event and catch_up.is_exact:
                self._send_exact_step(callback, count, send)
            elif num_ended and not has_frozen and key in self._switched_on:
                self._send_end_of_window(key, count, send)
            else:
                # The run has continued beyond an awaited step, for example because the user has resumed it.
                send(count, may_stop=not catch_up.is_awaited)
        if repeats_start and 0 in asked.equal:
            self._undo_repeated_start(callback)
        if asked.is_incomplete:
            asked.equal.update(step - num_ended for step in _listed_steps(callback))
        comparisons.equal |= asked.equal
        comparisons.below |= asked.below
        comparisons.is_incomplete |= asked.is_incomplete or (not is_watched and _has_own_code(callback, event))

    def _send_exact_step(self, callback: TrainerCallback, count: int, send: Callable[..., None]) -> None:
        switches = Switches(callback)
        send(count, may_stop=False)
        if switches.find():
            self._switched_on[self._keys[id(callback)]] = switches

    def _send_end_of_window(self, key: _Key, count: int, send: Callable[..., None]) -> None:
        """Send ``on_step_end``, and switch off what the callback has just begun if it waits for a skipped end."""
        asked, first_step, current_step = Comparisons(), self._catch_ups[key].step, count - 1
        _send_watched(partial(send, may_stop=False), WatchedStep(count, current_step, asked))
        skipped = [step for step in asked.equal if first_step <= step < current_step]
        # If it also waits for a later step, that may be the end.
        if skipped and max(asked.equal) <= current_step and self._switched_on[key].switch_off():
            text = (
                "%s The callback %s waits for global_step %d in on_step_end, which this process has skipped. The flags "
                "and the profiler that it switched on at step %d are switched off. To decide yourself, test with >=."
            )
            logger.warning(text, self._member, key[0], min(skipped) + 1, first_step)

    def _announce(self, key: _Key, step: int) -> None:
        if is_first_rank():
            text = "%s replays the step from global_step %d to %d for the callback %s"
            logger.warning(text, self._member, step, step + 1, key[0])

    def _undoing_edits(self, step: int, event: str) -> AbstractContextManager[None]:
        if step not in self._skipped:
            return nullcontext()
        kept = self._merged.rows_without(step)
        return self._backup.undoing_writes(is_frequent=event == "on_substep_end", kept=kept)

    def _undo_repeated_start(self, callback: TrainerCallback) -> None:
        """Restore the trained weights, which already have what the callback did when the run began."""
        name = next((name for name, _, _ in self._start_backup.changes(self._member.parameters.shapes)), None)
        if name is None:
            return
        self._start_backup.restore(trusts_checksums=True, kept=self._merged.rows_without(0))
        if is_first_rank():
            text = "%s The callback %s changes %r as at the start of the run. The run's trained weights are restored."
            logger.warning(text, self._member, type(callback).__name__, name)

    def _watch_train_begin(self, callback: TrainerCallback) -> None:
        """Hook the event in the instance's dictionary, because a callback may refuse or forward assignments."""
        attributes, original = attributes_of(callback), callback.on_train_begin
        was_attribute = "on_train_begin" in attributes

        def unhook() -> None:
            if attributes.get("on_train_begin") is on_train_begin:
                del attributes["on_train_begin"]
                if was_attribute:
                    attributes["on_train_begin"] = original

        def on_train_begin(*args: Any, **kwargs: Any) -> Any:
            unhook()  # The callback may copy or store its attributes.
            repeats_start = 0 in self._skipped
            if repeats_start:
                self._start_backup.take()
            with self._noting_freezes(callback):
                control = original(*args, **kwargs)
            if repeats_start:
                self._undo_repeated_start(callback)
            return control

        attributes["on_train_begin"] = on_train_begin
        self._first_hooks.callback(unhook)

    @contextmanager
    def _noting_freezes(self, callback: TrainerCallback) -> Iterator[None]:
        thawed = [parameter for parameter in self._trained if parameter.requires_grad]
        yield
        if not all(parameter.requires_grad for parameter in thawed):
            self._freezers.add(id(callback))


def _send_watched(send: Callable[[int], None], count: WatchedStep) -> None:
    """Send an event, and send it again with a plain integer if a library such as msgspec rejects the count's type."""
    with Hooks() as hooks:
        hooks.override(torch, "save", save_plain_steps)
        try:
            return send(count)
        except Exception as error:
            if WatchedStep.__name__ not in str(error):
                raise
    return send(int(count))


def _listed_steps(callback: TrainerCallback) -> list[int]:
    """Return the integers that a callback holds in sets or as keys, because a lookup compares only their hashes."""
    tables = [value for value in attributes_of(callback).values() if isinstance(value, Mapping | Set)]
    return [key for table in tables for key in table if type(key) is int]


def acts_on_steps(callback: TrainerCallback) -> bool:
    """Return whether the script or its framework has given a callback code that runs at each step."""
    return any(_has_own_code(callback, event) for event in STEP_EVENTS)


def _has_own_code(callback: TrainerCallback, event: str) -> bool:
    return is_own_code(getattr(type(callback), event, None))


def is_own_code(method: object) -> bool:
    """Return whether a method of a callback comes from the script or its framework."""
    module = getattr(method, "__module__", None) or ""
    return not module.startswith(("transformers.", "hf_diloco."))
