"""Trains learners that each add their own batch, or one process on their combined batch, as DDP does."""

from dataclasses import dataclass, field
from functools import partial
from itertools import chain, islice
from typing import Any, NamedTuple

from workloads.data import batches
from workloads.learner import Learner
from workloads.methods import METHODS, base_digest, real_size
from workloads.tasks import TASKS

from hf_diloco.core.settings import SyncerConfig, config_from_dict
from hf_diloco.tools.simulate.virtual_network import Speed
from hf_diloco.tools.simulate.virtual_run import VirtualRun
from runner.records import Measures
from runner.standard_diloco import train_synchronously
from runner.virtual import DampedMerges, load_global_model

_NUM_SHIFTS = 4  # of a learner that is present half of the time


class Outage(NamedTuple):
    """The seconds between which a learner trains without a connection."""

    learner_id: int
    begins_at: float
    ends_at: float


@dataclass(frozen=True)
class Setup:
    """The configuration of a run, excluding its learning rate and seed."""

    task: str
    num_learners: int = 4
    settings: dict[str, Any] = field(default_factory=dict)  # of the syncer
    data_parallel: bool = False
    is_synchronous: bool = False  # The learners run standard DiLoCo, without a syncer.
    step_seconds: tuple[float, ...] = ()  # per learner; default: one second each
    num_parameters: int = 10**9  # that the model stands for
    link_seconds: float = 0.1
    bytes_per_second: float = 10e9 / 8
    jitter: float = 0.0
    num_part_time: int = 0  # learners that are killed repeatedly, and are down half of the time
    num_late: int = 0  # learners that join halfway, when the batch of data-parallel training grows likewise
    outages: tuple[Outage, ...] = ()

    @property
    def speeds(self) -> list[Speed]:
        link = {"link_seconds": self.link_seconds, "bytes_per_second": self.bytes_per_second, "jitter": self.jitter}
        return [Speed(step_seconds=seconds, **link) for seconds in self.step_seconds or [1.0] * self.num_learners]


def train(setup: Setup, lr: float, seed: int) -> Measures:
    """Train a model and evaluate it on the held-out data."""
    task = TASKS[setup.task]
    shards = range(setup.num_learners)
    expected = {} if setup.num_late else {"expected_learners": len(shards)}
    recipe = {"total_steps": task.num_steps, "recipe_learners": len(shards)}
    config = config_from_dict({**recipe, **expected, **setup.settings})
    if setup.data_parallel:
        halfway = task.num_steps // 2
        early = islice(batches(task, seed, shards[: len(shards) - setup.num_late], len(shards)), halfway)
        streams = [chain(early, islice(batches(task, seed, shards, len(shards)), halfway, None))]
    else:
        streams = [batches(task, seed, [shard], len(shards)) for shard in shards]
    digest = base_digest(task)
    learners = [METHODS[task.post_training](task, stream, seed=seed, lr=lr) for stream in streams]
    first = learners[0]
    initial_score, base_loss = first.score(), first.pretraining_loss()
    of_fleet = {}
    if setup.data_parallel:
        first.train_alone()
    elif setup.is_synchronous:
        train_synchronously(learners, config)
        of_fleet = {"mean_interval": config.sync_every}
    else:
        of_fleet = _run_diloco(setup, config, learners, seed)
    return Measures(
        loss=first.held_out_loss(),
        num_tokens=sum(learner.num_tokens for learner in learners),
        initial_score=initial_score,
        score=first.score(),
        forgetting=None if base_loss is None else first.pretraining_loss() - base_loss,
        base_digest=digest,
        **of_fleet,
    )


def _run_diloco(setup: Setup, config: SyncerConfig, learners: list[Learner], seed: int) -> dict[str, Any]:
    """Train, load the global model into the first learner, and return the measures that describe the fleet."""
    run_seconds = config.total_steps * setup.speeds[0].step_seconds
    start_seconds = [0.0] * (len(learners) - setup.num_late) + [run_seconds / 2] * setup.num_late
    size, merges = real_size(TASKS[setup.task], setup.num_parameters), DampedMerges()
    run = VirtualRun(config, learners, setup.speeds, merges.record, seed, start_seconds=start_seconds, stands_for=size)
    shift_seconds = run_seconds / (2 * _NUM_SHIFTS)
    for learner_id in range(setup.num_part_time):
        for shift in range(_NUM_SHIFTS):
            run.at((2 * shift + 0.5) * shift_seconds, partial(run.crash, learner_id, shift_seconds))
    for learner_id, begins_at, ends_at in setup.outages:
        run.at(begins_at, partial(run.cut, learner_id, ends_at - begins_at))
    run.run()
    load_global_model(run, learners[0])
    return {
        "seconds": run.saved_at,
        "bytes_moved": run.bytes_moved,
        "mean_interval": run.mean_interval,
        "damped_share": merges.share,
    }
