"""Declares the options that the command line, `Run` and the `diloco_config` section of a config file share."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any

from hf_diloco.config import TRANSPORT_VARIABLE, choose_transport, split_address
from hf_diloco.errors import ConfigError, Setting
from hf_diloco.launcher.worker import DEFAULT_MAX_RESTARTS, DEFAULT_SHUTDOWN_SECONDS
from hf_diloco.processes.guard import SHUTDOWN_VARIABLE

# The options and run settings that have several names, as flags and as keys. Messages use the first name.
NAMES = {
    "num_shards": ("data_shards", "num_shards"),
    "link_timeout_seconds": ("heartbeat_timeout_seconds", "link_timeout_seconds"),
    "shutdown_seconds": ("shutdown_seconds", "grace_seconds"),
}


def _option(metavar: str, text: str, *, default: Any = None, shown: str | bool = False, **limits: int) -> Any:
    """Declare an option. ``shown`` describes a default that depends on the machine or on other options."""
    return field(default=default, metadata={"metavar": metavar, "help": text, "show_default": shown, **limits})


@dataclass(frozen=True, kw_only=True)
class JobOptions:
    """How the processes of a run are started. The settings of the run itself are in `SyncerConfig`."""

    num_learners: int | None = _option("N", "Number of learners to start. Required.", min=1)
    run_dir: Path | None = _option(  # noqa: RUF009 (it returns a field)
        "DIR", "Directory for logs, checkpoints and the global model.", shown="runs/<date-time>"
    )
    epochs: float | None = _option(
        "N",
        "Train N passes over the data with all learners together. Overrides the script's epochs and max_steps.",
        shown="the script's length",
    )
    gpus_per_learner: int | None = _option(
        "N",
        "GPUs per learner, with one process on each unless --nproc-per-learner is lower. 0 selects the CPU.",
        shown="1 per process, if available",
        min=0,
    )
    nproc_per_learner: int | None = _option(
        "N",
        "Processes per learner. Local learners share GPUs if there are too few.",
        shown="from the Accelerate config, or 1",
        min=1,
    )
    max_restarts: int | None = _option(
        "N",
        "Maximum consecutive restarts of a failed learner, with exponential backoff. A merge resets the count. "
        "Restarts end early if the script raises the same error four times in a row.",
        shown=f"0, or {DEFAULT_MAX_RESTARTS} on Ray",
        min=0,
    )
    shutdown_seconds: float = _option(
        "SECONDS",
        "Time that a stopping learner gets to send its updates and save, before it is killed.",
        default=DEFAULT_SHUTDOWN_SECONDS,
        shown=f"{SHUTDOWN_VARIABLE}, or {DEFAULT_SHUTDOWN_SECONDS:g}",
        min=0,
    )
    listen: str | None = _option(
        "HOST:PORT",
        "Address that the syncer listens on. Use 0.0.0.0:29600 to let other machines join. Port 0 selects a free port.",
        shown="127.0.0.1:0, or this node's address on Ray",
    )
    advertise: str | None = _option(
        "HOST[:PORT]",
        "Address to show in join commands, for a syncer behind NAT or with several interfaces.",
        shown="detected",
    )
    transport: str | None = _option(
        "auto|rpc|direct",
        "How messages travel. auto uses torch.distributed.rpc if it works on both ends, and otherwise direct.",
        shown=f"{TRANSPORT_VARIABLE}, or auto",
    )
    report_to: str | None = _option(
        "NAME,...", "Log run-level metrics to Accelerate trackers, such as tensorboard, wandb or mlflow."
    )
    metrics_port: str | None = _option(
        "[HOST:]PORT",
        "Serve Prometheus metrics on this port of 127.0.0.1. They have no authentication, so other machines reach them "
        "only if you name a host, as in 0.0.0.0:9400.",
    )

    def __post_init__(self) -> None:
        choose_transport(self.transport)
        seconds = self.shutdown_seconds
        if not isinstance(seconds, int | float) or not 0 <= seconds < math.inf:
            raise ConfigError(Setting("shutdown_seconds", seconds), " must be a finite number of at least 0.")
        if self.epochs is not None and (not isinstance(self.epochs, int | float) or not 0 < self.epochs < math.inf):
            raise ConfigError(f"--epochs {self.epochs!r} must be a finite number above 0.")
        if self.metrics_port is not None:
            metrics_address(self.metrics_port)
        if self.listen is not None:
            split_address(self.listen, name="--listen", any_port=True)

    @classmethod
    def resolve(cls, defaults: Mapping[str, Any], **given: Any) -> JobOptions:
        """Take each option from ``given`` unless it is ``None`` there, and otherwise from ``defaults``."""
        values = {one.name: defaults[one.name] for one in fields(cls) if one.name in defaults}
        return cls(**values | {name: value for name, value in given.items() if value is not None})


def metrics_address(metrics_port: int | str) -> tuple[str, int]:
    """Return the host and the port that serve the metrics. Raise `ConfigError` if the value is invalid."""
    text = str(metrics_port)
    return split_address(text if ":" in text else f"127.0.0.1:{text}", name="metrics_port")
