"""Decides which learner uploads the final model to the Hub.

An upload leaves out the user's own directories in `output_dir`.

With `load_best_model_at_end=True`, the uploading learner has loaded the run's best model, or takes it from a learner
with the same `output_dir`. This also applies after early stopping. The model card lists the evaluations of the learner
that uploads, even if another learner found that model.

At the end of the run, the syncer chooses the learner that uploads, also if the scripts have stopped early. It
prefers the one that has the best checkpoint. Nothing is uploaded if that learner fails. A learner with a better model
waits for that upload and then replaces it. To keep that order, such uploads also block with `blocking=False`.
"""

import contextlib
import inspect
import logging
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import msgspec
from transformers import Trainer

from hf_diloco.integrations.shared.overrides import temporarily
from hf_diloco.integrations.shared.saving.results import (
    Result,
    adopt_weights,
    locked,
    outranking,
    replacing,
)
from hf_diloco.integrations.trainer.evaluation import OF_GLOBAL_MODEL
from hf_diloco.integrations.trainer.saving.directories import is_assigned
from hf_diloco.integrations.trainer.saving.user_files import result_files
from hf_diloco.learner.result_record import WEIGHT_KEYS, Priority

logger = logging.getLogger(__name__)

_UPLOAD_LOCK = ".hf-diloco-upload.lock"
_UPLOAD_CLAIM = ".hf-diloco-upload.json"  # the run key and priority of the learner that last decided to upload


class HubUpload:
    """Lets ``push_to_hub`` upload only the run's final or best model, and keeps the learner out of its model card."""

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = weakref.proxy(trainer)
        self._args = trainer.args
        self._pushes = False  # the script's own value of args.push_to_hub, during training
        self._upload: contextlib.ExitStack | None = None  # from the start of a claimed upload until it saves the model
        self.begin()

    def begin(self) -> None:
        """Suspend uploads during training, because checkpoints contain local parameters."""
        self._own = Path(self._args.output_dir or ".").absolute()
        self._result = Result(is_global=False, joined_at=0.0)
        self._pushes = self._pushes or self._args.push_to_hub
        self._args.push_to_hub = self._has_finished = self._is_chosen = self._has_claimed = False

    def end(self, result: Result, *, has_finished: bool, is_chosen: bool) -> None:
        """Allow uploads. ``is_chosen`` is whether the syncer chose this learner, which matters if it has finished."""
        self._result = result
        self._has_finished = has_finished
        self._is_chosen = has_finished and is_chosen
        self._args.push_to_hub, self._pushes = self._pushes, False

    def after_save(self) -> None:
        """Put the best weights into the model that an upload has just saved to ``output_dir``."""
        if self._upload is not None:
            self._upload.enter_context(self._best_weights())
            self._upload = None

    def push_to_hub(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Upload the model if that is this learner's task, and otherwise only save it."""
        is_ranked = self._args.load_best_model_at_end and is_assigned(self._own)
        if is_ranked:  # saved before the claim, so that a learner that claims later finds this model
            self._trainer.save_model(_internal_call=True)
        if not self._trainer.is_world_process_zero() or (self._is_chosen and not is_ranked):
            return original(*args, **kwargs)  # other ranks only take part in saving
        if is_ranked and self._claim_upload():
            with contextlib.ExitStack() as upload, temporarily(self, "_upload", upload):
                returned = original(*args, **kwargs)
                if isinstance(returned, Future):
                    returned.exception()  # This waits without raising, so the turn lasts until the upload has ended.
                return returned
        self._trainer.save_model(_internal_call=True)  # as the other ranks do in `original`
        if self._has_finished:
            logger.info("Skipping push_to_hub: the syncer did not choose this learner to upload the model.")
        else:
            logger.warning(
                "Skipping push_to_hub: the run continues without this learner, and the last learner uploads its model. "
                "If that one fails, run `hf upload REPOSITORY RUN_DIR/model`."
            )
        return None

    def _claim_upload(self) -> bool:
        """Decide whether to upload the best model in ``output_dir``, and record the decision for other learners.

        The learner that the syncer chose always uploads. Another one uploads only if its model is the best, and a
        worse model has already been claimed.
        """
        shared, result = self._own.parent, self._result
        claim = shared / _UPLOAD_CLAIM
        with locked(shared):
            if not self._is_chosen:
                if result.score is None or outranking(shared, result) & WEIGHT_KEYS:
                    return False
                if not (self._has_claimed or _is_better_than_claim(claim, result)):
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
        with locked(lock):
            for directory in {name.parent for name in result_files(self._own) if name.suffix == ".safetensors"}:
                if (self._own.parent / directory).is_dir():
                    adopt_weights(self._own / directory, self._own.parent / directory, self._result)
            yield

    def create_model_card(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Write the card that the script would write without hf-diloco."""
        if not args and "model_name" in inspect.signature(original).parameters:
            kwargs["model_name"] = kwargs.get("model_name") or self._own.parent.name
        state = self._trainer.state
        # The card lists every key of an evaluation as a metric.
        history = [{name: logs[name] for name in logs if name != OF_GLOBAL_MODEL} for logs in state.log_history]
        with temporarily(state, "log_history", history):
            return original(*args, **kwargs)


def _is_better_than_claim(path: Path, result: Result) -> bool:
    """Return whether a learner of the same run has claimed an upload with a model that ranks below ``result``."""
    try:
        run_key, priority = msgspec.json.decode(path.read_bytes(), type=tuple[str, Priority])
    except FileNotFoundError, msgspec.DecodeError:
        return False
    return bool(run_key == result.run_key and priority < result.priority)
