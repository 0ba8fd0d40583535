"""The run as a whole, in the tools by which people watch their runs and machines."""

from __future__ import annotations

import time
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from hf_diloco.errors import ConfigError

Status = Mapping[str, Any]
_TRACK_EVERY_SECONDS = 10.0


def numbers(status: Status) -> dict[str, dict[int | None, float]]:
    """All numbers of a status by name, and of each its value for each learner; by None, that for the run."""
    found: dict[str, dict[int | None, float]] = defaultdict(dict)
    for learner_id, row in [(None, status), *((row["learner_id"], row) for row in status.get("learners", []))]:
        for name, value in row.items():
            if isinstance(value, int | float) and name not in ("learner_id", "pid"):
                found[name if learner_id is None else f"learner_{name}"][learner_id] = float(value)
    return found


class Tracking:
    """Logs a status now and then to trackers of accelerate.

    Args:
        names: as accelerate and Trainer's ``report_to`` know them, with commas between.
        directory: of the run; its name is the run's.

    Raises:
        ConfigError: one of them is unknown or not installed.
    """

    def __init__(self, names: str, directory: Path) -> None:
        from accelerate import Accelerator

        try:
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", "`log_with=")  # of those that are not installed
                self._accelerator = Accelerator(cpu=True, log_with=names.split(","), project_dir=directory)
        except (ImportError, ValueError) as error:
            raise ConfigError(f"--report-to {names}: {error}") from error
        if len(self._accelerator.log_with) < len(names.split(",")):
            raise ConfigError(f"--report-to {names}: not all of these are installed.")
        self._accelerator.init_trackers(directory.name)
        self._next_at = 0.0

    def log(self, status: Status, *, now: bool = False) -> None:
        """Log it, if it is time or ``now``."""
        if status and (now or time.monotonic() >= self._next_at):
            self._next_at = time.monotonic() + _TRACK_EVERY_SECONDS
            values = {
                name if learner_id is None else f"{name.removeprefix('learner_')}/learner-{learner_id}": value
                for name, by_learner in numbers(status).items()
                for learner_id, value in by_learner.items()
            }
            self._accelerator.log(values, step=status["outer_step"])

    def end(self, status: Status) -> None:
        """Log the last one."""
        self.log(status, now=True)
        self._accelerator.end_training()


def serve(host: str, port: int, read_status: Callable[[], Status]) -> None:
    """Let Prometheus fetch the status from ``http://host:port/metrics``, from now on.

    Raises:
        ConfigError: its client is not installed, or the port cannot be listened at.
    """
    try:
        from prometheus_client import CollectorRegistry, start_http_server
        from prometheus_client.core import GaugeMetricFamily
        from prometheus_client.registry import Collector
    except ImportError:
        raise ConfigError("--metrics-port needs Prometheus' client: pip install 'hf-diloco[metrics]'") from None

    class Run(Collector):
        def collect(self) -> Iterator[GaugeMetricFamily]:
            for name, values in numbers(read_status()).items():
                labels = ["learner"] if name.startswith("learner_") else []
                family = GaugeMetricFamily(f"hf_diloco_{name}", name.replace("_", " "), labels=labels)
                for learner_id, value in values.items():
                    family.add_metric([str(learner_id)] * len(labels), value)
                yield family

    registry = CollectorRegistry()
    registry.register(Run())
    try:
        start_http_server(port, host, registry)
    except OSError as error:
        raise ConfigError(f"--metrics-port {port}: {error.strerror}. Choose a free port.") from error
