"""Patches ``save_pretrained`` so that a learner cannot overwrite the global model with its local one.

If several learners call `save_model(path)` or `save_pretrained(path)` with the same path, the best global model takes
precedence, then the final one, and then the latest local one. A model of lower rank is saved to `path/learner-N`
instead. Files that the script writes with `open` or `torch.save` have no such protection.
"""

import functools
import inspect
import logging
import os
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from torch import nn
from transformers import FeatureExtractionMixin, PreTrainedModel, PreTrainedTokenizerBase, ProcessorMixin
from transformers.image_processing_base import ImageProcessingMixin

from hf_diloco.integrations.shared.overrides import Override
from hf_diloco.integrations.shared.saving.missed_training import Weights, check_copies
from hf_diloco.integrations.shared.saving.results import Result, staged
from hf_diloco.processes import lifecycle

logger = logging.getLogger(__name__)

_SAVERS = (PreTrainedModel, PreTrainedTokenizerBase, ImageProcessingMixin, FeatureExtractionMixin, ProcessorMixin)

_guards: weakref.WeakKeyDictionary[SaveGuard, None] = weakref.WeakKeyDictionary()  # in order of creation
_thread = threading.local()


class LocalSave(NamedTuple):
    """A save of one learner's own parameters."""

    directory: Path
    num_steps: int  # that its process had trained
    earlier: Path | None = None  # This keeps what the run had saved under the same names before that process joined.


def shares_directory() -> bool:
    """Return whether the launcher or the user has said that other learners save to the same paths as this one."""
    return os.environ.get("HF_DILOCO_SHARED_DIRECTORY", "").lower() in ("1", "true", "yes", "on")


def is_unguarded() -> bool:
    """Return whether this thread is within a guarded save, a checkpoint or another :func:`unguarded` block."""
    return getattr(_thread, "is_saving", False)


@contextmanager
def unguarded() -> Iterator[None]:
    """Temporarily disable ``SaveGuard`` in this thread, so that saves write directly to their target."""
    was_saving = is_unguarded()
    _thread.is_saving = True
    try:
        yield
    finally:
        _thread.is_saving = was_saving


class SaveGuard:
    """Prevents conflicts between learners that save to the same directory. Call :meth:`close` to deactivate it.

    ``save_pretrained`` is patched on the class, because an instance attribute would be copied or pickled with a model.

    Args:
        model: The model to guard. Its submodules are also guarded, because ``merge_and_unload()`` returns a submodule.
        learner_id: This learner's id.
        result: A function that returns the ``Result`` for the current parameters.
        is_writer: Whether this rank writes the model's files.
        own: A directory that only this learner writes to. Files are written to it directly.
        on_saved: A function that is called after each save to ``own``.
        with_copies: Whether to also guard other models of the same classes, such as a moving average.
        check: A function that raises if weights must not be saved. It is given ``None`` for those of ``model``.

    Attributes:
        local_save: The last staged save, if it held local parameters.
        has_stopped_with_global: Whether the model holds global parameters, although the run may continue.
    """

    def __init__(
        self,
        model: nn.Module,
        learner_id: int | str | None,
        result: Callable[[], Result],
        *,
        is_writer: bool,
        own: Path | None = None,
        on_saved: Callable[[], None] = lambda: None,
        with_copies: bool = False,
        check: Callable[[Weights | None], None] = lambda _: None,
    ) -> None:
        self._models = weakref.WeakSet(one for one in model.modules() if hasattr(type(one), "save_pretrained"))
        self._copy_classes = set(map(type, self._models)) if with_copies else set()
        self._learner_id = learner_id
        self._result = result
        self._is_writer = is_writer
        self._own = own
        self._on_saved = on_saved
        self._check = check
        self.local_save: LocalSave | None = None
        self.has_stopped_with_global = False
        self._has_stopped = False
        self._earlier: dict[Path, Path] = {}  # by the path of a file that this process has replaced
        self._last_paths: list[Path] = []
        for kind in {*_SAVERS, *map(type, self._models)}:
            _override(next(base for base in kind.__mro__ if "save_pretrained" in vars(base)))
        _guards[self] = None

    def save[T](self, write: Callable[[Any], T], directory: Any, weights: Weights, *, on_all_ranks: bool = False) -> T:
        """Let ``write`` save ``weights`` to ``directory``, or to a staging directory if other learners may save there.

        Set ``on_all_ranks`` if ``write`` may create the same files on every rank, as PEFT's ``save_pretrained`` does.
        """
        if is_unguarded() or Path(directory).is_file():
            return write(directory)
        self._check_weights(weights)
        with unguarded():  # Trainer and wrapper models make nested save_pretrained calls
            if (self._is_writer or on_all_ranks) and not self._owns(directory):
                result = self._result()
                record = functools.partial(self._record_paths, Path(directory))
                with staged(
                    Path(directory), self._learner_id, result, is_writer=self._is_writer, on_published=record
                ) as staging:
                    returned = write(str(staging))
                is_global = result.is_global or self.has_stopped_with_global
                earlier = next(filter(None, map(self._earlier.get, self._last_paths)), None)
                self.local_save = None if is_global else LocalSave(Path(directory), result.num_steps, earlier)
                self._report_local_save()
                return returned
            returned = write(directory)
        self._on_saved()
        return returned

    def _record_paths(self, directory: Path, names: list[Path], kept: Path | None) -> None:
        self._last_paths = [directory.resolve() / name for name in names]
        if kept is not None:
            self._earlier |= dict.fromkeys(self._last_paths, kept)
            logger.warning("The script has replaced an earlier model of the run, which is kept in %s.", kept)

    def training_stopped(self) -> None:
        """Record that the learner will not train again, so that its last save and all later ones are final."""
        self._has_stopped = True
        self._report_local_save()

    def close(self) -> None:
        """Deactivate the guard. This also happens when the guard is garbage collected. Safe to call more than once."""
        _guards.pop(self, None)

    def _check_weights(self, weights: Weights) -> None:
        self._check(None if isinstance(weights, nn.Module) and weights in self._models else weights)

    def _report_local_save(self) -> None:
        if self._has_stopped and self.local_save is not None and self._is_writer:
            lifecycle.report(lifecycle.EventKind.SAVED_LOCAL, str(self.local_save.directory))

    def _covers(self, saver: object) -> bool:
        return isinstance(saver, nn.Module) and (saver in self._models or type(saver) in self._copy_classes)

    def _owns(self, directory: Any) -> bool:
        return self._own is not None and Path(directory).resolve().is_relative_to(self._own.resolve())


@functools.cache
def _override(kind: type) -> None:
    if inspect.isfunction(vars(kind)["save_pretrained"]):
        Override(kind, "save_pretrained", _save_pretrained)


def _save_pretrained(original: Any, *args: Any, **kwargs: Any) -> Any:
    if not args and "save_directory" in kwargs:
        args = (kwargs.pop("save_directory"),)
    if args:
        saver = original.__self__
        weights = kwargs.get("state_dict") or (saver if isinstance(saver, nn.Module) else {})
        check_copies(weights)
        for guard in reversed(list(_guards)):
            if guard._owns(args[0]) or guard._covers(saver):
                if kwargs.get("push_to_hub"):  # This cannot be staged: the repository is named after the directory.
                    guard._check_weights(weights)
                    break
                return guard.save(
                    lambda directory: original(directory, *args[1:], **kwargs), args[0], weights, on_all_ranks=True
                )
    return original(*args, **kwargs)
