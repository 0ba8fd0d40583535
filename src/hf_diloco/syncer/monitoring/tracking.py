"""Logs the curves of a run to Accelerate's experiment trackers, for ``--report-to``."""

import logging
import threading
import time
import warnings
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from hf_diloco.errors import ConfigError
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.status_file import StatusLike, as_status
from hf_diloco.syncer.monitoring.curves import Curves, Point

logger = logging.getLogger(__name__)

_DETAILS_EVERY_SECONDS = 10.0
_TRACKER_TIMEOUT_SECONDS = 30.0  # for a call that is still running when the run ends
_MAX_WAITING_POINTS = 10_000  # A tracker that is stuck for hours loses the oldest ones.
_WANDB_STEP = "train/global_step"


class _Tracker:
    """Calls one of Accelerate's trackers so that neither its errors nor its retries hold up the caller."""

    def __init__(self, tracker: Any) -> None:
        self._tracker = tracker
        self._waiting: deque[Point] = deque(maxlen=_MAX_WAITING_POINTS)
        self._writer: threading.Thread | None = None
        self._has_warned = False
        if tracker.name == "wandb":
            # W&B drops a point whose own step is lower than the last, as for a late evaluation or after a rollback.
            tracker.tracker.define_metric("*", step_metric=_WANDB_STEP)

    def log(self, points: Iterable[Point]) -> None:
        """Log points in the background, after those that are still waiting."""
        self._waiting.extend(points)
        if self._waiting and self._is_idle(0.0):
            self._writer = threading.Thread(target=self._write_waiting, name="tracker", daemon=True)
            self._writer.start()

    def end(self, points: Iterable[Point]) -> None:
        """Log the last points and close the tracker. Call this on the thread that started the tracker."""
        with self._warning_of_errors():
            self._flush()
            self.log(points)
            self._flush()
            self._tracker.finish()

    def _is_idle(self, timeout_seconds: float) -> bool:
        if self._writer is None:
            return True
        self._writer.join(timeout_seconds)
        return not self._writer.is_alive()

    def _flush(self) -> None:
        if not self._is_idle(_TRACKER_TIMEOUT_SECONDS):
            raise TimeoutError(f"no answer within {_TRACKER_TIMEOUT_SECONDS:g} s")

    def _write_waiting(self) -> None:
        while self._waiting:
            with self._warning_of_errors():
                self._write(self._waiting.popleft())

    def _write(self, point: Point) -> None:
        if self._tracker.name == "mlflow":
            import mlflow

            # MLflow's active run belongs to the thread that started it. Without the id, it would start another.
            mlflow.log_metrics(point.values, step=point.step, run_id=self._tracker.tracker.info.run_id)
        elif self._tracker.name == "wandb":
            self._tracker.log({**point.values, _WANDB_STEP: point.step})
        else:
            self._tracker.log(point.values, step=point.step)

    @contextmanager
    def _warning_of_errors(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            if not self._has_warned:
                self._has_warned = True
                text = "The tracker %s failed, so it may lack some metrics. Training is not affected. %s: %s"
                logger.warning(text, self._tracker.name, type(error).__name__, error)


class Tracking:
    """Logs a run to Accelerate's experiment trackers, using the name of its directory as the project.

    ``names`` is a comma-separated list of trackers. Raises ``ConfigError`` if a tracker is missing or cannot start.
    """

    def __init__(self, names: str, directory: RunDirectory) -> None:
        from accelerate import Accelerator

        try:
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", "`log_with=")  # Accelerate's warning about missing trackers
                accelerator = Accelerator(cpu=True, log_with=names.split(","), project_dir=directory.path)
        except (ImportError, ValueError) as error:
            raise ConfigError(f"--report-to {names}: {error}") from error
        if len(accelerator.log_with) < len(names.split(",")):
            raise ConfigError(f"--report-to {names}: a tracker is not installed. Install it or remove it.")
        try:
            accelerator.init_trackers(directory.path.name)
        except Exception as error:
            raise ConfigError(f"--report-to {names}: a tracker could not start: {error}") from error
        self._trackers = [_Tracker(tracker) for tracker in accelerator.trackers]
        self._curves = Curves(directory.load_status())
        self._details_at = 0.0

    def log(self, values: StatusLike) -> None:
        """Log what is new in a status, in the background. The metrics of hf-diloco are logged every ten seconds."""
        status = as_status(values)
        points = self._curves.evaluations(status, is_last=False) + self._curves.training(status)
        if time.monotonic() >= self._details_at:
            self._details_at = time.monotonic() + _DETAILS_EVERY_SECONDS
            points += self._curves.details(status)
        for tracker in self._trackers:
            tracker.log(points)

    def end(self, values: StatusLike) -> None:
        """Log the final status and close the trackers."""
        points = []
        if status := as_status(values):
            points = self._curves.evaluations(status, is_last=True) + self._curves.training(status)
            points += self._curves.details(status)
        for tracker in self._trackers:
            tracker.end(points)
