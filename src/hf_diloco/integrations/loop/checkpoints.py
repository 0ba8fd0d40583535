"""Makes ``accelerator.save_state`` and ``accelerator.load_state`` use a separate subdirectory for each learner.

A preempted learner saves one more checkpoint if it can derive a name that the script will find. That works with
`automatic_checkpoint_naming`, and after a checkpoint with a name such as `step_500` or `latest`. It does not work after
`epoch_2`, or if the script adds files of its own to its checkpoints. Without a name, a preempted learner saves nothing,
and an evicted one saves to `hf-diloco-rescued` in the accelerator's `project_dir` or the working directory.
"""

import json
import os
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

from accelerate import Accelerator
from accelerate.scheduler import AcceleratedScheduler
from accelerate.utils import DistributedType, gather_object

from hf_diloco.errors import DiLoCoError
from hf_diloco.integrations.loop import state_directories as states
from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.integrations.shared.overrides import Hooks, temporarily
from hf_diloco.integrations.shared.position import keep_unmerged, relation_of, set_aside, shared_with_parent_error
from hf_diloco.integrations.shared.saving.results import locked, replacing
from hf_diloco.integrations.shared.saving.saves import shares_directory, unguarded
from hf_diloco.integrations.shared.schedules import num_steps
from hf_diloco.integrations.shared.setup.refusals import reject, say
from hf_diloco.protocol.ancestry import Ancestry, Relation

_NUMBERED = re.compile(r"(.*?)(\d+)")
_RESCUED = "hf-diloco-rescued"


class LoopCheckpoints:
    """Saves and loads the state of one learner within a checkpoint directory that other learners may share.

    The step count and data position are stored in a separate file instead of using ``register_for_checkpointing``. This
    keeps checkpoints compatible in both directions with plain Accelerate training.

    Scripts delete old checkpoints themselves. ``shutil.rmtree`` is therefore patched to delete only this learner's
    state, because another learner may be saving to the same checkpoint or deleting it.
    """

    def __init__(self, learner_id: int | None, hooks: Hooks) -> None:
        self.learner_id = learner_id
        self._latest: tuple[Path, int] | None = None  # the script's last checkpoint, and its number of updates
        self._unchecked: tuple[Path, int] | None = None  # a state that was just saved, and its inode
        self._ancestry = Ancestry()  # of the run, after joining
        self._is_shared = shares_directory()  # It is also set once the state of another learner is seen.
        hooks.override(shutil, "rmtree", self._rmtree)

    def save(
        self, accelerator: Accelerator, save_state: Callable[[str], Any], output_dir: Any, state: dict[str, Any]
    ) -> Path:
        """Save a checkpoint with ``save_state`` and return its path. Can be called on all ranks or only on rank 0."""
        automatic = _automatic_directory(accelerator)
        self._check_not_parents(automatic or Path(output_dir).parent)
        checkpoint = self._next_automatic(accelerator, automatic) if automatic else Path(output_dir)
        own = states.create_state(checkpoint, self.learner_id)
        if any(other.name != own.name for other in checkpoint.parent.glob("*/learner-*-state")):
            self._is_shared = True
        self._latest = checkpoint.absolute(), state["num_updates"]
        self._unchecked = own.absolute(), own.stat().st_ino
        if accelerator.is_local_main_process:
            _write(own / states.PARTIAL_STATE_FILE, state)
            (own / states.STATE_FILE).unlink(missing_ok=True)
        try:
            with unguarded(), temporarily(accelerator.project_configuration, "automatic_checkpoint_naming", False):
                save_state(str(own))
            if accelerator.is_local_main_process:
                _write(own / states.STATE_FILE, state)
                (own / states.PARTIAL_STATE_FILE).unlink(missing_ok=True)
        except OSError, RuntimeError:
            self.check_renamed()  # by another learner
            raise
        return checkpoint

    def is_earlier(self, accelerator: Accelerator, output_dir: Any, state: dict[str, Any]) -> bool:
        """Return whether an earlier process has saved this step or epoch there. A path such as ``latest`` moves on."""
        if _automatic_directory(accelerator):
            return False
        checkpoint = Path(output_dir)
        match = _NUMBERED.fullmatch(checkpoint.name)
        series = _numbered(checkpoint.parent, match[1]) if match else []
        is_in_series = any(self._trained_step(other, state) for other in series if other != checkpoint)
        step = self._trained_step(checkpoint, state)
        is_kept: bool = step == state["num_updates"] or (is_in_series and step > state["num_updates"])
        # The ranks of a sharded model save together, although a replaced node has no checkpoints.
        is_sharded = accelerator.distributed_type in (DistributedType.FSDP, DistributedType.DEEPSPEED)
        return any(gather_object([is_kept])) if is_sharded else is_kept

    def _trained_step(self, checkpoint: Path, state: dict[str, Any]) -> int:
        """Return the script's step in a checkpoint from before the end of this run, or else 0."""
        saved = _read(states.own_state(checkpoint, self.learner_id) / states.STATE_FILE)
        is_final = saved.get("holds_global") and saved.get("run_key") == state["run_key"]
        relation = self._ancestry.relation(saved.get("run_key", ""), saved.get("global_step", 0))
        return saved.get("num_updates", 0) if relation is Relation.OWN and not is_final else 0

    def check_renamed(self) -> None:
        """Stop the script if its last checkpoint was renamed in a shared directory. Call this between batches."""
        if self._unchecked is None or not self._is_shared:
            return
        (own, inode), self._unchecked = self._unchecked, None
        if not own.exists() and any(_inode(path) == inode for path in own.parents[1].glob(f"*/{own.name}")):
            reject(
                f"the script renames its checkpoint {own.parent}, which other learners save to as well. Give each "
                "learner a directory of its own with {learner_id} in the script's arguments, for example "
                "`--output_dir out/{learner_id}`, or save to the final name."
            )

    def load(
        self,
        accelerator: Accelerator,
        load_state: Callable[[Any], Any],
        input_dir: Any,
        plain_state: Callable[[Accelerator, Path], dict[str, Any]] | None = None,
    ) -> dict[str, Any]:
        """Load with Accelerate's ``load_state`` and return the learner's state. Must be called on all ranks.

        ``plain_state`` returns the state of a loaded checkpoint without subdirectories. By default, it is inferred.
        """
        is_named = input_dir is not None
        if input_dir is None and (automatic := _automatic_directory(accelerator)):
            input_dir = next(reversed(self._own_checkpoints(automatic) or _numbered(automatic)), None)
        if input_dir is None:
            load_state(None)  # raises Accelerate's own error
        checkpoint = Path(input_dir).expanduser()
        source, state = self._find(checkpoint)
        # Another learner may save after one rank has looked, and before the next one does.
        by_rank = gather_object([(checkpoint, source, state)])
        if is_named and len(named := sorted({str(one[0]) for one in by_rank})) > 1:
            raise DiLoCoError(
                f"The ranks of this learner load different checkpoints ({', '.join(named)}), probably because "
                "another learner saved one while they were looking for the newest. Restart this learner."
            )
        checkpoint, source, state = by_rank[0]
        if source is not None:
            load_state(str(source))
        if state is None:
            state = (plain_state or _plain_state)(accelerator, checkpoint)
        self._latest = checkpoint.absolute(), state["num_updates"]
        return state

    def protect(self, accelerator: Accelerator, member: Membership) -> None:
        """Move this learner's states that a rollback has discarded, and later ones of another run, after joining.

        The script names its checkpoints, so only those beside the loaded one, or with automatic names, are found. A
        loaded checkpoint of another run stays where the script may delete it.
        """
        self._ancestry = member.learner.ancestry
        loaded = self._latest[0] if self._latest else None
        directory = loaded.parent if loaded else _automatic_directory(accelerator)
        for checkpoint in list(directory.glob("*")) if directory else ():
            own = states.own_state(checkpoint, self.learner_id)
            saved = _read(own / states.STATE_FILE)
            if checkpoint == loaded and member.learner.is_checkpoint_ahead:
                keep_unmerged(checkpoint, saved)
            relation = relation_of(saved, member)
            is_in_the_way = checkpoint != loaded and saved.get("global_step", 0) > member.learner.global_step
            if relation is Relation.UNDONE or (relation is Relation.FOREIGN and is_in_the_way):
                with locked(checkpoint.parent):
                    if own.exists():  # another rank may have moved it
                        set_aside(checkpoint, own if len(states.states_in(checkpoint)) > 1 else checkpoint, relation)

    def _check_not_parents(self, directory: Path) -> None:
        """Raise ``ConfigError`` if a branch is about to save among the checkpoints of the original run."""
        if self._ancestry.last("branch") is None:
            return
        for checkpoint in directory.glob("*"):
            for state in states.states_in(checkpoint):  # the learners of the original run may have had other ids
                saved = _read(state / states.STATE_FILE)
                if self._ancestry.relation(saved.get("run_key", ""), 0) is Relation.PARENT:
                    raise shared_with_parent_error(checkpoint)

    def path_for(self, accelerator: Accelerator, num_updates: int, *, is_needed: bool = False) -> Path | None:
        """Return the path that the script would use for a checkpoint at step ``num_updates``.

        If the path cannot be inferred, or if the script writes additional files to its checkpoints, the result is
        None, or a path of our own if the checkpoint ``is_needed``.
        """
        path = _automatic_directory(accelerator) or (self._latest and _next_path(*self._latest, num_updates))
        return path or (Path(accelerator.project_dir or ".", _RESCUED) if is_needed else None)

    def _find(self, checkpoint: Path) -> tuple[Path | None, dict[str, Any] | None]:
        """Return the directory to load, if any, and the learner's state, which plain training has not stored.

        A checkpoint whose save was interrupted is replaced by the newest complete one of its series.
        """
        if source := states.find_state(checkpoint, self.learner_id):
            return source, _read(source / states.STATE_FILE)
        if not states.states_in(checkpoint):
            return checkpoint, None
        match = _NUMBERED.fullmatch(checkpoint.name)
        series = _numbered(checkpoint.parent, match[1]) if match else []
        source = next(filter(None, (states.find_state(one, self.learner_id) for one in reversed(series))), None)
        say(f"{checkpoint} is incomplete. Training continues from {source or 'the parameters of the run'}.")
        state = {"num_updates": 0} if source is None else _read(source / states.STATE_FILE)
        # The script takes its own step count from the name of the checkpoint that it asked for.
        asked = [_read(one / states.PARTIAL_STATE_FILE).get("num_updates", 0) for one in states.states_in(checkpoint)]
        return source, {**state, "num_updates": max([state["num_updates"], *asked])}

    def _own_checkpoints(self, directory: Path) -> list[Path]:
        """Return the numbered checkpoints that this learner or plain training has saved, oldest first."""
        with locked(directory):
            return [
                path
                for path in _numbered(directory)
                if (states.own_state(path, self.learner_id) / states.STATE_FILE).exists() or not states.states_in(path)
            ]

    def _next_automatic(self, accelerator: Accelerator, directory: Path) -> Path:
        """Return the next automatic checkpoint path, and delete this learner's checkpoints beyond ``total_limit``."""
        settings = accelerator.project_configuration
        existing = self._own_checkpoints(directory)
        accelerator.wait_for_everyone()
        if existing:  # a restarted script counts from 0 again
            settings.iteration = max(settings.iteration, _number(existing[-1]) + 1)
        if settings.total_limit is not None and accelerator.is_main_process:
            for path in existing[: max(len(existing) + 1 - settings.total_limit, 0)]:
                states.remove_state(path, self.learner_id)
        return directory / f"checkpoint_{settings.iteration}"

    def _rmtree(self, rmtree: Callable[..., None], path: Any, *args: Any, **kwargs: Any) -> None:
        checkpoint = Path(os.fsdecode(path)).absolute()
        is_sibling = self._latest is not None and checkpoint.parent == self._latest[0].parent
        is_plain_path = kwargs.get("dir_fd") is None
        if is_plain_path and (states.states_in(checkpoint) or (is_sibling and not checkpoint.exists())):
            states.remove_state(checkpoint, self.learner_id)  # another learner may have deleted it since it was listed
            return
        try:
            rmtree(path, *args, **kwargs)
        except FileNotFoundError:
            # Another learner had removed the last state before the check above, and has now removed the rest.
            if not (is_plain_path and is_sibling):
                raise


def _automatic_directory(accelerator: Accelerator) -> Path | None:
    is_automatic = accelerator.project_configuration.automatic_checkpoint_naming
    return Path(accelerator.project_dir, "checkpoints") if is_automatic else None


def _next_path(checkpoint: Path, saved_at: int, num_updates: int) -> Path | None:
    if set(checkpoint.glob("*")) - set(states.states_in(checkpoint)):
        return None
    if not any(map(str.isdigit, checkpoint.name)):
        return checkpoint if checkpoint.exists() else None  # else the script renames it
    match = _NUMBERED.fullmatch(checkpoint.name)
    return checkpoint.with_name(f"{match[1]}{num_updates}") if match and int(match[2]) == saved_at else None


def _numbered(directory: Path, prefix: str = "checkpoint_") -> list[Path]:
    return sorted((path for path in directory.glob("*") if path.name.removeprefix(prefix).isdecimal()), key=_number)


def _number(checkpoint: Path) -> int:
    return int(re.findall(r"\d+", checkpoint.name)[-1])


def _inode(path: Path) -> int | None:
    try:
        return path.stat().st_ino
    except FileNotFoundError:
        return None


def _read(path: Path) -> dict[str, Any]:
    try:
        return dict(json.loads(path.read_bytes()))
    except FileNotFoundError, NotADirectoryError:
        return {}


def _write(path: Path, state: dict[str, Any]) -> None:
    with replacing(path) as temporary:
        temporary.write_text(json.dumps(state), encoding="utf-8")


def _plain_state(accelerator: Accelerator, checkpoint: Path) -> dict[str, Any]:
    """Infer the state of a loaded checkpoint that was saved without hf-diloco, possibly by another number of ranks."""
    num_ranks = len(list(checkpoint.glob("random_states_*.pkl"))) or accelerator.num_processes
    scale = 1 if accelerator.split_batches else num_ranks
    counts = [state["step"] for one in accelerator._optimizers for state in one.state.values() if "step" in state]
    for one in accelerator._schedulers:  # only used if the optimizer does not count its steps
        steps_per_rank = type(one) is AcceleratedScheduler and one.step_with_optimizer
        counts.append((num_steps(one) or 0) // (scale if steps_per_rank else 1))
    num_updates = int(next(iter(counts), 0))
    ranks = {} if accelerator.split_batches else {"num_ranks": num_ranks}
    return {"num_updates": num_updates, "global_step": num_updates, **ranks}
