"""Compares the traffic that `hf-diloco plan` predicts with that of the run it recommends, in virtual time.

The real syncer and learners exchange a model that learns nothing, and that stands for one of the given size. The table
also shows the errors of the predicted time, and of the total that the status projects after a fifth of that time.
Spot machines crash in turn, at the rate that `plan` assumes. A run with fewer crashes merges less often.
Exits with 1 if a figure for the traffic is off by more than 25 %. On spot machines, that applies only to `plan`,
because the status cannot foresee crashes.

    python benchmarks/planning/traffic.py [--only NAME ...]
"""

import argparse
import sys
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import torch

from hf_diloco import SyncerConfig
from hf_diloco.protocol.data_records import DataSpec
from hf_diloco.protocol.schedule import StepSpec
from hf_diloco.tools.simulate.forecast import Forecast, Script
from hf_diloco.tools.simulate.merge_cost import SyncerCpu
from hf_diloco.tools.simulate.plan import OWNED, PAYLOAD_FRACTION, SPOT, Site
from hf_diloco.tools.simulate.real_size import RealSize
from hf_diloco.tools.simulate.virtual_network import Speed
from hf_diloco.tools.simulate.virtual_run import VirtualRun

sys.path.append(str(Path(__file__).parents[1] / "network"))
from whole_job_virtual import StandIn

TOLERANCE = 0.25
_FRAGMENT_SIZE = 1024
_ROUND_TRIP_SECONDS = 0.02
_REPLACEMENT_SECONDS = 60.0


@dataclass(frozen=True, kw_only=True)
class Job:
    """The options of `hf-diloco plan`."""

    num_parameters: int = 10**9
    num_learners: int = 4
    num_steps: int = 800
    step_seconds: float = 12.0
    accumulation: int = 4
    upload_mbps: float = 10_000
    download_mbps: float = 10_000
    uses_muon: bool = False
    is_adapter: bool = False
    is_spot: bool = False
    settings: dict[str, Any] = field(default_factory=dict)


_HOME = {"upload_mbps": 20, "download_mbps": 100}
_REGIONS = {"upload_mbps": 500, "download_mbps": 500}
# Fewer fragments make the jobs with many merges cheaper to simulate.
_SMALL = {"num_parameters": 150 * 10**6, "settings": {"num_fragments": 4}}
JOBS = {
    "fast": Job(num_steps=400),
    "home": Job(num_learners=3, num_steps=1200, step_seconds=3, **_HOME),
    "no-accumulation": Job(num_steps=800, step_seconds=3, accumulation=1, **_REGIONS),
    "eight-learners": Job(num_learners=8, accumulation=2, step_seconds=1, **_SMALL, **_REGIONS),
    "muon": Job(num_learners=2, uses_muon=True, **_SMALL),
    "lora": Job(num_learners=2, num_parameters=5 * 10**6, num_steps=400, is_adapter=True, **_HOME),
    "spot": Job(num_learners=3, num_steps=1000, step_seconds=60, accumulation=8, is_spot=True, **_SMALL),
    "spot-home": Job(num_learners=2, num_steps=800, step_seconds=40, is_spot=True, **_HOME),
    "8B": Job(num_learners=2, num_parameters=8 * 10**9, num_steps=400, accumulation=16, step_seconds=30, **_REGIONS),
    "low-bandwidth": Job(num_learners=3, settings={"preset": "low-bandwidth"}, **_REGIONS),
}


class JobModel(StandIn):
    """A model whose parameters move in a fixed direction."""

    def __init__(self, job: Job, num_fragments: int) -> None:
        super().__init__(num_fragments, _FRAGMENT_SIZE)
        self.adapters = list(self.shapes) if job.is_adapter else []
        self.uses_muon = job.uses_muon
        self.step_spec = StepSpec(job.accumulation, job.accumulation, is_scalable=True)
        self.positions: list[int] = []

    def end_step(self) -> int:
        return super().end_step() * len(self.positions)


def predict(job: Job) -> Forecast:
    script = Script(
        shapes={"all": (job.num_parameters,)},
        num_steps=job.num_steps,
        accumulation=job.accumulation,
        device_batch=1,
        uses_muon=job.uses_muon,
        is_adapter=job.is_adapter,
    )
    site = Site(
        num_learners=job.num_learners,
        step_seconds=job.step_seconds,
        learner_mbit=job.upload_mbps,
        learner_download_mbit=job.download_mbps,
        syncer_mbit=job.num_learners * job.download_mbps,  # a virtual syncer's link has no limit
        round_trip_seconds=_ROUND_TRIP_SECONDS,
        machines=SPOT if job.is_spot else OWNED,
        syncer_cpu=SyncerCpu(RealSize.num_syncer_cores),
        has_accelerators=True,
    )
    return Forecast(script, job.settings, site)


def start_run(job: Job, forecast: Forecast, seed: int) -> VirtualRun:
    """Return a run of one epoch with the recommended settings."""
    bytes_per_mbit = PAYLOAD_FRACTION * 1e6 / 8  # virtual links carry no headers
    speed = Speed(
        step_seconds=job.step_seconds,
        link_seconds=_ROUND_TRIP_SECONDS / 2,
        bytes_per_second=job.download_mbps * bytes_per_mbit,
        upload_bytes_per_second=job.upload_mbps * bytes_per_mbit,
        jitter=0.05,
    )
    run = VirtualRun(
        SyncerConfig(expected_learners=job.num_learners, **forecast.settings),
        [JobModel(job, forecast.needs.layout.num_fragments) for _ in range(job.num_learners)],
        [speed] * job.num_learners,
        seed=seed,
        data=DataSpec("batches", "sequential", job.num_steps * job.accumulation, job.accumulation, num_epochs=1),
        stands_for=RealSize(job.num_parameters),
    )
    gap_seconds = forecast.site.machines.up_seconds / job.num_learners
    for index in range(round(forecast.seconds_alone / gap_seconds)):
        run.at((index + 0.5) * gap_seconds, partial(run.crash, index % job.num_learners, _REPLACEMENT_SECONDS))
    return run


def compare(name: str, seed: int) -> bool:
    """Print the row of a job, and return whether it meets the target."""
    forecast = predict(JOBS[name])
    run = start_run(JOBS[name], forecast, seed)
    run.run(until=forecast.seconds() / 5)
    bytes_left = run.syncer.rounds.bytes_until(run.run_spec.last_step)
    projected = run.bytes_moved + bytes_left * run.run_spec.hello.size_factor
    run.run()
    plan_error = forecast.total_bytes / run.bytes_moved - 1
    status_error = projected / run.bytes_moved - 1
    time_error = forecast.seconds() / run.saved_at - 1
    num_crashes = len(run.processes) - JOBS[name].num_learners
    print(
        f"{name:16}{run.bytes_moved / 1e9:9.1f}{forecast.total_bytes / 1e9:9.1f}"
        f"{plan_error:+9.0%}{status_error:+9.0%}{time_error:+9.0%}{num_crashes:9}",
        flush=True,
    )
    return abs(plan_error) <= TOLERANCE and (abs(status_error) <= TOLERANCE or JOBS[name].is_spot)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=JOBS, default=JOBS)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    torch.set_num_threads(1)
    columns = "run GB", "plan GB", "error", "status", "time", "crashes"
    print("job".ljust(16) + "".join(column.rjust(9) for column in columns))
    are_met = [compare(name, options.seed) for name in options.only]
    sys.exit(not all(are_met))


if __name__ == "__main__":
    main()
