"""Exports the status of a run to Prometheus and to Accelerate's experiment trackers."""

from __future__ import annotations

import logging
import threading
import time
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, get_args, get_type_hints

from msgspec import Meta

from hf_diloco.errors import ConfigError
from hf_diloco.storage.status_file import LearnerStatus, Status, StatusLike, as_status

logger = logging.getLogger(__name__)

_TRACK_EVERY_SECONDS = 10.0
_TRACKER_TIMEOUT_SECONDS = 30.0  # for a call that is still running when the run ends
_NESTED_TIMEOUT_SECONDS = 5.0  # for a call that MLflow's store may never accept


def _described_fields(record: type) -> dict[str, str]:
    hints = get_type_hints(record, include_extras=True)
    return {
        name: meta.description or ""
        for name, hint in hints.items()
        for meta in get_args(hint)
        if isinstance(meta, Meta)
    }


_RUN_METRICS = _described_fields(Status)
_LEARNER_METRICS = _described_fields(LearnerStatus)
METRICS = {  # help text by name, without the prefix "hf_diloco_"
    **_RUN_METRICS,
    "examples_trained": "Examples whose training step is merged, counted once per epoch.",
    "examples_repeated": "Additional reads of examples within an epoch.",
    "examples_unread": "Examples not trained on yet. Absent while the length of a dataset is unknown.",
    "examples_skipped": "Examples that were quarantined, or left out after a rollback.",
    "files_skipped": "Shards of a stream that were quarantined as unreadable.",
    **{f"learner_{name}": text for name, text in _LEARNER_METRICS.items()},
}


def numbers(status: StatusLike) -> dict[str, dict[int | None, float]]:
    """Return metric values keyed by name and learner ID. Run-level metrics have the ID ``None``."""
    status = as_status(status)
    found: dict[str, dict[int | None, float]] = defaultdict(dict)
    if not status:
        return found
    for name in _RUN_METRICS:
        if (value := getattr(status, name)) is not None:
            found[name][None] = float(value)
    for learner in status.learners:
        for name in _LEARNER_METRICS:
            if (value := getattr(learner, name)) is not None:
                found[f"learner_{name}"][learner.learner_id] = float(value)
    if datasets := status.coverage:
        found["examples_trained"][None] = sum(dataset.num_trained for dataset in datasets)
        found["examples_repeated"][None] = sum(dataset.num_repeated for dataset in datasets)
        found["examples_skipped"][None] = sum(dataset.num_skipped for dataset in datasets)
        found["files_skipped"][None] = sum(dataset.num_skipped_files for dataset in datasets)
        if all(dataset.num_unread is not None for dataset in datasets):
            found["examples_unread"][None] = sum(dataset.num_unread or 0 for dataset in datasets)
    return found


class _Writer:
    """Makes one call at a time in the background."""

    def __init__(self) -> None:
        self._thread: threading.Thread | None = None

    def start_if_idle(self, write: Callable[[], None]) -> None:
        if self.wait_until_idle(0.0):
            self._thread = threading.Thread(target=write, name="tracker", daemon=True)
            self._thread.start()

    def wait_until_idle(self, timeout_seconds: float) -> bool:
        if self._thread is None:
            return True
        self._thread.join(timeout_seconds)
        return not self._thread.is_alive()


class _Tracker:
    """Calls one of Accelerate's trackers so that neither its errors nor its retries hold up the caller."""

    def __init__(self, tracker: Any) -> None:
        self._tracker = tracker
        self._writer = _Writer()
        self._nested_writer = _Writer()
        self._has_warned = False

    def log(self, status: Status) -> None:
        """Log a status in the background, unless the tracker is still busy with an earlier one."""
        self._writer.start_if_idle(partial(self._write, status))

    def end(self, status: Status) -> None:
        """Log the final status and close the tracker. Call this on the thread that started the tracker."""
        with self._warning_of_errors():
            self._flush()
            if status:
                self.log(status)
                self._flush()
            self._tracker.finish()

    def _flush(self) -> None:
        if not self._writer.wait_until_idle(_TRACKER_TIMEOUT_SECONDS):
            raise TimeoutError(f"no answer within {_TRACKER_TIMEOUT_SECONDS:g} s")
        self._nested_writer.wait_until_idle(_NESTED_TIMEOUT_SECONDS)

    def _write(self, status: Status) -> None:
        values = {
            name if learner_id is None else f"{name.removeprefix('learner_')}/learner-{learner_id}": value
            for name, by_learner in numbers(status).items()
            for learner_id, value in by_learner.items()
        }
        with self._warning_of_errors():
            if self._tracker.name == "mlflow":
                self._write_to_mlflow(values, status.outer_step)
            else:
                self._tracker.log(values, step=status.outer_step)

    def _write_to_mlflow(self, values: dict[str, float], step: int) -> None:
        """Log keys that are nested under another metric with the prefix `learner_`, and also without it if possible.

        MLflow's file store makes a path of each key, so `sync_every` cannot also be a directory. A server does not say
        which store it has, and its client retries a refusal for minutes. The nested keys therefore have their own
        thread, and follow the metric whose path they could otherwise take.
        """
        import mlflow

        # MLflow's active run belongs to the thread that started it. Without the id, it would start another.
        log = partial(mlflow.log_metrics, step=step, run_id=self._tracker.tracker.info.run_id)
        nested = {key: value for key, value in values.items() if key.rpartition("/")[0] in METRICS}
        log({f"learner_{key}" if key in nested else key: value for key, value in values.items()})

        def log_nested() -> None:
            try:
                log(nested)
            except Exception as error:
                logger.debug("MLflow has %s only with the prefix learner_: %s", ", ".join(nested), error)

        if nested and all(key.rpartition("/")[0] in values for key in nested):
            self._nested_writer.start_if_idle(log_nested)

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
    """Logs the status to Accelerate's experiment trackers every ten seconds, using ``directory``'s name as the project.

    ``names`` is a comma-separated list of trackers. Raises ``ConfigError`` if a tracker is missing or cannot start.
    """

    def __init__(self, names: str, directory: Path) -> None:
        from accelerate import Accelerator

        try:
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", "`log_with=")  # Accelerate's warning about missing trackers
                accelerator = Accelerator(cpu=True, log_with=names.split(","), project_dir=directory)
        except (ImportError, ValueError) as error:
            raise ConfigError(f"--report-to {names}: {error}") from error
        if len(accelerator.log_with) < len(names.split(",")):
            raise ConfigError(f"--report-to {names}: a tracker is not installed. Install it or remove it.")
        try:
            accelerator.init_trackers(directory.name)
        except Exception as error:
            raise ConfigError(f"--report-to {names}: a tracker could not start: {error}") from error
        self._trackers = [_Tracker(tracker) for tracker in accelerator.trackers]
        self._next_at = 0.0

    def log(self, status: StatusLike, *, now: bool = False) -> None:
        """Log the status in the background, if the logging interval has elapsed or ``now`` is set."""
        if status and (now or time.monotonic() >= self._next_at):
            self._next_at = time.monotonic() + _TRACK_EVERY_SECONDS
            for tracker in self._trackers:
                tracker.log(as_status(status))

    def end(self, status: StatusLike) -> None:
        """Log the final status and close the trackers."""
        for tracker in self._trackers:
            tracker.end(as_status(status))


def serve(host: str, port: int, read_status: Callable[[], StatusLike]) -> None:
    """Serve Prometheus metrics at ``http://host:port/metrics`` from a background thread.

    Raises:
        ConfigError: prometheus-client is not installed, or the port is unavailable.
    """
    try:
        from prometheus_client import CollectorRegistry, start_http_server
        from prometheus_client.core import GaugeMetricFamily
        from prometheus_client.registry import Collector
    except ImportError:
        raise ConfigError("--metrics-port requires prometheus-client: pip install 'hf-diloco[metrics]'") from None

    class Run(Collector):
        def collect(self) -> Iterator[GaugeMetricFamily]:
            for name, values in numbers(read_status()).items():
                labels = ["learner"] if name.startswith("learner_") else []
                family = GaugeMetricFamily(f"hf_diloco_{name}", METRICS[name], labels=labels)
                for learner_id, value in values.items():
                    family.add_metric([str(learner_id)] * len(labels), value)
                yield family

    registry = CollectorRegistry()
    registry.register(Run())
    try:
        start_http_server(port, host, registry)
    except OSError as error:
        raise ConfigError(f"--metrics-port {port}: {error.strerror}. Choose a free port.") from error
