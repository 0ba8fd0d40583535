"""Names the numbers in the status of a run, and serves them to Prometheus."""

from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import get_args, get_type_hints

from msgspec import Meta

from hf_diloco.errors import ConfigError
from hf_diloco.storage.status_file import LearnerStatus, Status, StatusLike, as_status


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
