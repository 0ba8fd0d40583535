"""Publishes the files that a learner has staged in ``output_dir/learner-N`` to the shared ``output_dir``.

A script may read a file that the user put in `output_dir`, such as a list of labels. Because `args.output_dir` now
points to `output_dir/learner-N`, hf-diloco creates a symbolic link there to each such file. A script that reads or
writes through the link uses the original file. Models, checkpoints, hidden files, auth tokens and run directories
get no link.

If the script writes a file to `learner-N` that is not such a link, the file is copied to `output_dir` like the
model. If `output_dir` already has a different file of that name, the original is kept as `NAME.*.bak`. The files of
an earlier model, such as `config.json`, are replaced without a backup.
"""

import atexit
import time
import weakref
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from transformers import Trainer

from hf_diloco.errors import DiLoCoError
from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.integrations.shared.overrides import Override
from hf_diloco.integrations.shared.saving.missed_training import MissedTraining
from hf_diloco.integrations.shared.saving.results import Result, publish
from hf_diloco.integrations.shared.saving.saves import SaveGuard
from hf_diloco.integrations.trainer.saving.directories import is_assigned
from hf_diloco.integrations.trainer.saving.hub import HubUpload
from hf_diloco.integrations.trainer.saving.user_files import back_up, link_user_files, process_started_ns, result_files
from hf_diloco.learner.result_record import WEIGHT_KEYS, WEIGHTS


class Outputs:
    """Stages a Trainer's saves. ``trainer.args.output_dir`` is the staging directory for the script's ``output_dir``.

    After training, its files are published after each save, and again at exit to include files that the script wrote
    directly. Every learner does this, so the model is available even if other learners fail.
    """

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = weakref.proxy(trainer)
        self._args = trainer.args
        self._guard: SaveGuard | None = None
        self._hub = HubUpload(trainer)
        Override(trainer, "save_model", self._save_model)
        Override(trainer, "push_to_hub", self._hub.push_to_hub)
        Override(trainer, "create_model_card", partial(self._then_publish, self._hub.create_model_card))
        for name in ("save_state", "save_metrics"):
            Override(trainer, name, self._then_publish)

    @classmethod
    def begin(cls, trainer: Trainer, run_key: str, missed: MissedTraining) -> Outputs:
        """Suspend publishing and uploading during training, because the model has local parameters."""
        self = _of_trainer[trainer] = _of_trainer.get(trainer) or cls(trainer)
        self._begin(trainer, run_key, missed)
        return self

    def _begin(self, trainer: Trainer, run_key: str, missed: MissedTraining) -> None:
        self._missed = missed
        self._own = Path(self._args.output_dir or ".").absolute()
        self._has_result = False
        # Accelerate's state, from which this is read, may have been reset when the process exits.
        self._is_writer = self._args.should_save
        self._result = Result(is_global=False, joined_at=time.monotonic(), run_key=run_key)
        started_ns = process_started_ns()
        self._inherited = {name: written for name, written in result_files(self._own).items() if written < started_ns}
        self._published: dict[Path, int] = {}
        self._hub.begin()
        if self._guard is not None:  # model_init makes a new model for each train()
            self._guard.close()
        assert trainer.model is not None
        self._guard = SaveGuard(
            trainer.model,
            self._own.name.removeprefix("learner-"),
            lambda: self._result,
            is_writer=self._is_writer,
            own=self._own,
            on_saved=self.copy_results,
            check=missed.check,
        )

    def end(self, member: Membership, *, best_score: float | None, num_steps: int) -> None:
        """Enable publishing to ``output_dir`` and uploading to the Hub once training has ended.

        Args:
            member: The learner, which has finished or left.
            best_score: The score of the model, if it is the best global model that this learner evaluated.
            num_steps: The number of steps that this process has trained.
        """
        self._has_result = True
        is_global = member.holds_global or best_score is not None
        step = member.learner.global_step
        self._result = self._result._replace(is_global=is_global, step=step, score=best_score, num_steps=num_steps)
        self._missed.record_end(step)
        self._hub.end(self._result, has_finished=member.holds_global, is_chosen=member.learner.uploads)
        atexit.register(self.copy_results)

    def copy_results(self) -> None:
        """Copy the learner's new and changed files to the shared ``output_dir``.

        Raises:
            DiLoCoError: A file cannot be written.
        """
        if not (self._has_result and self._guard and self._is_writer and is_assigned(self._own)):
            return
        files = dict(result_files(self._own).items() - self._inherited.items())
        changed = {name for name, written in files.items() if self._published.get(name) != written}
        models = {name.parent for name in changed if WEIGHTS.fullmatch(name.name) or name.name in WEIGHT_KEYS}
        changed |= {name for name in files if name.parent in models and WEIGHTS.fullmatch(name.name)}
        try:
            back_up(self._own, changed)
            publish(self._own, self._own.parent, sorted(changed), self._result)
        except OSError as error:
            raise DiLoCoError(
                f"The results could not be copied to {self._own.parent}: {error}. They are intact in {self._own}."
            ) from error
        self._published = files

    def _save_model(self, original: Callable[..., Any], output_dir: Any = None, *args: Any, **kwargs: Any) -> Any:
        assert self._guard is not None
        link_user_files(self._args, recursive=False)  # ms-swift copies such a file into each checkpoint
        directory = self._args.output_dir if output_dir is None else output_dir

        def write(path: Any) -> Any:
            # A subclass may recognize the final save by the missing output_dir argument.
            is_default = output_dir is None and path is directory and not args
            return original(**kwargs) if is_default else original(path, *args, **kwargs)

        returned = self._guard.save(write, directory, self._trainer.model)
        if output_dir is None:
            self._hub.after_save()
        return returned

    def _then_publish(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        returned = original(*args, **kwargs)
        self.copy_results()
        return returned


_of_trainer: weakref.WeakKeyDictionary[Trainer, Outputs] = weakref.WeakKeyDictionary()
