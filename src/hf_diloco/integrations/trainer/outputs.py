"""Copies the files saved by a learner to the shared ``output_dir``, and uploads them to the Hub."""

from __future__ import annotations

import atexit
import contextlib
import inspect
import logging
import time
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
from transformers import Trainer

from hf_diloco.errors import DiLoCoError
from hf_diloco.integrations.shared.overrides import Override
from hf_diloco.integrations.shared.results import (
    RECORD,
    WEIGHT_KEYS,
    WEIGHTS,
    Priority,
    Result,
    adopt_weights,
    locked,
    outranking,
    publish,
    replacing,
)
from hf_diloco.integrations.shared.saves import SaveGuard
from hf_diloco.integrations.trainer.directories import is_assigned
from hf_diloco.integrations.trainer.evaluation import OF_GLOBAL_MODEL
from hf_diloco.integrations.trainer.user_files import PER_LEARNER, back_up, mirror, process_started_ns

logger = logging.getLogger(__name__)

_UPLOAD_LOCK = ".hf-diloco-upload.lock"
_UPLOAD_CLAIM = ".hf-diloco-upload.json"  # the run key and priority of the learner that last decided to upload


class Outputs:
    """Copies files between ``output_dir`` and ``output_dir/learner-N``, and decides whether this learner uploads.

    After training, the learner's files are copied to ``output_dir`` after each save, and again at exit to include files
    that the script wrote directly. Every learner does this, so the model is available even if other learners fail.
    ``trainer.args.output_dir`` must already point to the learner's directory.
    """

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = weakref.proxy(trainer)  # a discarded Trainer must release its connection immediately
        self._args = trainer.args
        self._own = Path(trainer.args.output_dir or ".").absolute()
        self._writes = trainer.args.should_save
        self._pushes = self._has_result = self._has_finished = self._uploads = self._has_claimed = False
        self._upload: contextlib.ExitStack | None = None  # from the start of a claimed upload until it saves the model
        self._result = Result(is_global=False, joined_at=time.monotonic())
        self._started_ns = process_started_ns()
        self._mirrored: set[Path] = set()
        self._inherited: dict[Path, int] = {}  # modification times of the files that an earlier process left
        self._handled: dict[Path, int] = {}  # modification times of the files that need no copy
        self._guard = self._new_guard()
        Override(trainer, "save_model", self._save_model)
        Override(trainer, "push_to_hub", self._push_to_hub)
        Override(trainer, "create_model_card", self._create_model_card)
        Override(trainer, "save_state", self._then_copy)
        Override(trainer, "save_metrics", self._then_copy)

    @classmethod
    def begin(cls, trainer: Trainer, run_key: str = "") -> Outputs:
        """Suspend copying and uploading during training, because checkpoints contain local parameters."""
        self = _of_trainer[trainer] = _of_trainer.get(trainer) or cls(trainer)
        self._own = Path(trainer.args.output_dir or ".").absolute()
        self._pushes = self._pushes or trainer.args.push_to_hub
        trainer.args.push_to_hub = self._has_result = self._has_finished = self._uploads = self._has_claimed = False
        self._result = Result(is_global=False, joined_at=time.monotonic(), run_key=run_key)
        self._inherited = {name: written for name, written in self._files().items() if written < self._started_ns}
        self._handled = {}
        self._guard.close()
        self._guard = self._new_guard()  # model_init makes a new model for each train()
        self._mirror(recursive=True)
        return self

    def end(self, *, is_global: bool, uploads: bool, step: int = 0, best_score: float | None = None) -> None:
        """Enable copying to ``output_dir`` and uploading to the Hub once training has ended.

        Args:
            is_global: Whether this learner received the final global parameters.
            uploads: Whether the syncer chose this learner to upload the model.
            step: The global step at which this learner stopped.
            best_score: The score of the model, if it is the best global model that this learner evaluated.
        """
        self._has_result = True
        self._has_finished = is_global
        self._uploads = is_global and uploads
        self._result = self._result._replace(is_global=is_global or best_score is not None, step=step, score=best_score)
        self._args.push_to_hub, self._pushes = self._pushes, False
        atexit.register(self.copy_results)

    def copy_results(self) -> None:
        """Copy the learner's new and changed files to the shared ``output_dir``.

        Raises:
            DiLoCoError: A file cannot be written.
        """
        if not (self._has_result and self._writes and is_assigned(self._own)):
            return
        files = dict(self._files().items() - self._inherited.items())
        changed = {name for name, written in files.items() if self._handled.get(name) != written}
        models = {name.parent for name in changed if WEIGHTS.fullmatch(name.name)}
        changed |= {name for name in files if name.parent in models and WEIGHTS.fullmatch(name.name)}
        try:
            back_up(self._own, changed - self._mirrored)
            publish(self._own, self._own.parent, sorted(changed), self._result)
        except OSError as error:
            raise DiLoCoError(
                f"The results could not be copied to {self._own.parent}: {error}. They are intact in {self._own}."
            ) from error
        self._handled.update(files)

    def _new_guard(self) -> SaveGuard:
        return SaveGuard(
            self._trainer.model,
            self._own.name.removeprefix("learner-"),
            lambda: self._result,
            is_writer=self._writes,
            own=self._own,
            on_saved=self.copy_results,
        )

    def _files(self) -> dict[Path, int]:
        """Return the modification times of the learner's files, except checkpoints and logs."""
        found = {}
        for entry in self._own.glob("*"):
            if not PER_LEARNER.fullmatch(entry.name):
                for path in filter(Path.is_file, [entry, *entry.rglob("*")]):
                    with contextlib.suppress(FileNotFoundError):  # a temporary file of another rank
                        if path.name != RECORD:
                            found[path.relative_to(self._own)] = path.stat().st_mtime_ns
        return found

    def _mirror(self, *, recursive: bool) -> None:
        if self._writes:
            mirrored = mirror(self._args, recursive=recursive)
            self._mirrored.update(mirrored)
            self._handled.update(mirrored)  # a copy has the modification time of its original until it is changed

    def _save_model(self, original: Callable[..., Any], output_dir: Any = None, *args: Any, **kwargs: Any) -> Any:
        self._mirror(recursive=False)
        directory = self._args.output_dir if output_dir is None else output_dir

        def write(path: Any) -> Any:
            # A subclass may recognize the final save by the missing output_dir argument.
            is_default = output_dir is None and path is directory and not args
            return original(**kwargs) if is_default else original(path, *args, **kwargs)

        returned = self._guard.save(write, directory)
        if self._upload is not None and output_dir is None:
            self._upload.enter_context(self._best_weights())
            self._upload = None
        return returned

    def _then_copy(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        returned = original(*args, **kwargs)
        self.copy_results()
        return returned

    def _push_to_hub(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        is_ranked = self._args.load_best_model_at_end and is_assigned(self._own)
        if is_ranked:  # saved before the claim, so that a learner that claims later finds this model
            self._then_copy(self._trainer.save_model, _internal_call=True)
        if not self._trainer.is_world_process_zero() or (self._uploads and not is_ranked):
            return self._then_copy(original, *args, **kwargs)  # other ranks only take part in saving
        if is_ranked and self._claim_upload():
            try:
                with contextlib.ExitStack() as self._upload:
                    return self._then_copy(original, *args, **kwargs)
            finally:
                self._upload = None
        self._then_copy(self._trainer.save_model, _internal_call=True)  # as the other ranks do in `original`
        if self._has_finished:
            logger.info("Skipping push_to_hub: the syncer did not choose this learner to upload the model.")
        elif is_ranked and self._result.score is not None:
            logger.warning("Skipping push_to_hub: another learner has saved a better model to %s.", self._own.parent)
        else:
            logger.warning(
                "Skipping push_to_hub: this learner does not hold the final global model. A learner that finishes "
                "the run uploads it. If none does, run `hf upload REPOSITORY RUN_DIR/model`."
            )
        return None

    def _claim_upload(self) -> bool:
        """Decide whether to upload the best model in ``output_dir``, and record the decision for other learners.

        The learner that the syncer chose always uploads. Another one uploads only if its model is the best, and either
        it stopped early (the syncer may then choose no uploader) or a worse model has already been claimed.
        """
        shared, result = self._own.parent, self._result
        claim = shared / _UPLOAD_CLAIM
        with locked(shared):
            if not self._uploads:
                if result.score is None or outranking(shared, result) & WEIGHT_KEYS:
                    return False
                if self._has_finished and not (self._has_claimed or _is_better_than_claim(claim, result)):
                    return False
            with replacing(claim) as temporary:
                temporary.write_bytes(msgspec.json.encode((result.run_key, result.priority)))
        self._has_claimed = True
        return True

    @contextlib.contextmanager
    def _best_weights(self) -> Iterator[None]:
        """Wait for this learner's turn to upload, and replace its saved weights with the best ones in ``output_dir``.

        Call this after saving, which can be a collective. Learners take turns, so that the last upload is the best one.
        """
        lock = self._own.parent / _UPLOAD_LOCK
        lock.touch()
        logger.info("Waiting for the uploads of other learners, if any.")
        # Meanwhile, the other ranks may be waiting in the script's next collective.
        with locked(lock, self._args.ddp_timeout / 2):
            for directory in {name.parent for name in self._files() if name.suffix == ".safetensors"}:
                if (self._own.parent / directory).is_dir():
                    adopt_weights(self._own / directory, self._own.parent / directory, self._result)
            yield

    def _create_model_card(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if not args and "model_name" in inspect.signature(original).parameters:
            kwargs["model_name"] = kwargs.get("model_name") or self._own.parent.name
        state = self._trainer.state
        history = state.log_history  # the card lists every key of an evaluation as a metric
        state.log_history = [{name: logs[name] for name in logs if name != OF_GLOBAL_MODEL} for logs in history]
        try:
            return self._then_copy(original, *args, **kwargs)
        finally:
            state.log_history = history


def _is_better_than_claim(path: Path, result: Result) -> bool:
    """Return whether a learner of the same run has claimed an upload with a model that ranks below ``result``."""
    try:
        run_key, priority = msgspec.json.decode(path.read_bytes(), type=tuple[str, Priority])
    except (FileNotFoundError, msgspec.DecodeError):
        return False
    return bool(run_key == result.run_key and priority < result.priority)


_of_trainer: weakref.WeakKeyDictionary[Trainer, Outputs] = weakref.WeakKeyDictionary()
