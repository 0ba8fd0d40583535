"""Simulates a cluster that runs the real synchronization protocol, and writes the resulting event tape."""

import itertools
import math
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from hf_diloco.core.fragments import Fragment
from hf_diloco.core.settings import SyncerConfig, config_to_dict, given_settings
from hf_diloco.errors import ConfigError
from hf_diloco.storage import events
from hf_diloco.storage.tape import Tape
from hf_diloco.tools.simulate.cluster import DECOUPLED, Cluster
from hf_diloco.tools.simulate.cluster_run import ClusterRun
from hf_diloco.tools.simulate.virtual_network import Speed
from hf_diloco.tools.simulate.virtual_run import VirtualRun

_TOKENS = 1_000_000  # per step, with all slices working


class TokenCounter:
    """A stand-in model that only counts tokens. Each fragment is a single zero."""

    def __init__(self, num_fragments: int) -> None:
        self.shapes: dict[str, tuple[int, ...]] = {f"{index}": (1,) for index in range(num_fragments)}
        self.share_of_slices = 1.0

    def begin_step(self, global_step: int) -> None:
        """Do nothing."""

    def end_step(self) -> int:
        """Return the number of tokens in this step, scaled by the fraction of the learner's chips that are working."""
        return max(round(self.share_of_slices * _TOKENS), 1)

    def read(self, fragment: Fragment) -> Tensor:
        """Return zeros."""
        return torch.zeros(fragment.num_parameters)

    def add_(self, fragment: Fragment, correction: Tensor) -> None:
        """Do nothing."""

    def write_(self, fragment: Fragment, value: Tensor) -> None:
        """Do nothing."""

    def forget(self) -> None:
        """Do nothing."""


def run_on_tape(cluster: Cluster, config: SyncerConfig, path: Path) -> Iterator[int]:
    """Simulate a whole run, write its tape to ``path`` and yield the global step as it advances.

    The simulation takes longer with more steps and learners. After a hardware failure, an elastic learner pauses and
    then continues with fewer tokens per step, while a non-elastic learner is killed and restarted. The failures are
    those of :class:`ClusterRun` with its default seed.

    Raises:
        ConfigError: ``path`` exists, or the cluster has scavenged (temporary) learners, slowdowns or limited bandwidth.
        DiLoCoError: The tape cannot be written.
    """
    if path.exists():
        raise ConfigError(f"{path} already exists. Choose another path for the tape.")
    if cluster.num_scavenged_learners or math.isfinite(min(cluster.line_gbits, cluster.hours_between_slowdowns)):
        raise ConfigError(
            "--tape does not support scavenged learners, slowdowns or limited bandwidth. Remove those options."
        )
    if config.total_tokens is not None or config.lr_scale != 1:
        raise ConfigError("A simulation takes its length from --total-steps. Omit --total-tokens and --lr-scale.")
    if given_settings(config).keys() & {"recipe_learners", "recipe_batch_size"}:
        raise ConfigError("A simulation trains no script. Omit --recipe-learners and --recipe-batch-size.")
    total_steps = config.total_steps or 0
    tape = Tape(path)
    models = [TokenCounter(config.num_fragments) for _ in range(cluster.num_learners)]
    seconds = itertools.islice(itertools.cycle(cluster.step_seconds), cluster.num_learners)

    def record(kind: str, **fields: Any) -> None:
        if kind == "recipe":  # no script has chosen it
            return
        for name in ("bytes_received", "bytes_published"):
            if name in fields:  # scale to the full-size model
                fields[name] = round(fields[name] * cluster.num_parameters / config.num_fragments)
        tape.write(kind, seconds=round(run.now, 4), **fields)

    def stop(learner: int, seconds: float, share_of_slices: float) -> None:
        if run.outer_step >= total_steps:
            return  # the final merges are in progress
        if cluster.elastic and share_of_slices:
            models[learner].share_of_slices = share_of_slices
            run.pause(learner, seconds)
        else:  # an elastic learner without slices waits for a repair
            run.crash(learner, seconds + (cluster.away_seconds if cluster.elastic else 0.0))

    def schedule_stop(learner: int, since: float, share_of_slices: float) -> None:
        seconds = failures.now - since
        run.at(since, lambda: stop(learner, seconds, share_of_slices))

    run = VirtualRun(config, models, [Speed(step_seconds=one) for one in seconds], record)
    failures = ClusterRun(cluster, DECOUPLED, config, on_stop=schedule_stop)
    longest_seconds = max(cluster.shrink_seconds, cluster.grow_seconds, cluster.restart_seconds)
    with closing(tape):
        start = events.Start(config=config_to_dict(run.run_spec.config))  # no wall clock, so the tape is reproducible
        for event in (start, run.run_spec.layout_event(is_simulated=True)):
            record(**events.to_line(event))
        for until in itertools.count(0.0, 10 * min(cluster.step_seconds)):
            failures.run(until + longest_seconds)  # every pause that begins before `until` has then ended
            run.run(until)
            if run.is_over:
                break
            yield run.outer_step
        record(**events.to_line(events.Finish(merges=run.participants.total(), stopped=False)))
