"""Measures in virtual time how much sooner home machines finish one epoch than one machine does.

The time runs from the first call of `train()` until the syncer has saved the model, and is counted in steps. A home
link uploads the model in bf16 in `--upload-steps`, and downloads five times as fast. The model stands for 1 B
parameters on accelerators with steps of 3 s, so the default is 20 Mbit/s. Every host has the base model, and a
restarted learner holds it again.
Virtual learners send no heartbeats, so one that is still downloading long after the end is given up and never returns.

    cloud     the syncer has a fast link, and two learners are at home
    homes     the syncer runs beside the first learner, and the second starts 30 steps later in another home
    together  the same, but both start at once, with --expected-learners 2
    four      like cloud, with four learners that start 30 steps apart, of which the last is preempted and returns
    single    like cloud, with one learner

One machine needs no syncer, so a grid also compares `cloud` and `four` with `single`, to show what more learners add.

By default, the learners hold a stand-in model, and only the time is measured. With `--sft` they fine-tune the small
Llama of the quality benchmark, which needs `apt-get install dict-gcide`. *Progress* is the fall of the saved model's
held-out loss, divided by that of data-parallel training with as many machines on the same examples.

    python benchmarks/network/whole_job_virtual.py
    python benchmarks/network/whole_job_virtual.py cloud homes together --grid
    python benchmarks/network/whole_job_virtual.py cloud --steps 200 600 --upload-steps 60 --sft
"""

import argparse
import math
from collections.abc import Sequence
from functools import partial

import torch
from torch import Tensor
from whole_job_layouts import DOWNLOAD_FACTOR, LAYOUTS, Layout, Outcome, Stay, planned_steps

from hf_diloco import SyncerConfig
from hf_diloco.core.fragments import Fragment
from hf_diloco.protocol.data_records import DataSpec
from hf_diloco.storage.run_spec import layout_of
from hf_diloco.tools.simulate.plan import PAYLOAD_FRACTION
from hf_diloco.tools.simulate.real_size import RealSize
from hf_diloco.tools.simulate.virtual_learner import Model
from hf_diloco.tools.simulate.virtual_network import Speed
from hf_diloco.tools.simulate.virtual_run import VirtualRun

GRID_STEPS = (200, 600, 2000, 6000)
GRID_UPLOAD_STEPS = (10, 60, 260, 700, 1700)
STEP_SECONDS = 3.0
NUM_PARAMETERS = 10**9
_LINK_SECONDS = 0.02


class StandIn:
    """A model whose parameters move in a fixed direction."""

    def __init__(self, num_fragments: int, fragment_size: int = 1024) -> None:
        self.shapes = {f"{index}": (fragment_size,) for index in range(num_fragments)}
        self._values = torch.zeros(num_fragments, fragment_size)
        self._direction = torch.randn(fragment_size, generator=torch.Generator().manual_seed(0))

    def begin_step(self, global_step: int) -> None:
        pass

    def end_step(self) -> int:
        self._values += self._direction
        return 1000

    def read(self, fragment: Fragment) -> Tensor:
        return self._values[fragment.index].clone()

    def add_(self, fragment: Fragment, correction: Tensor) -> None:
        self._values[fragment.index] += correction

    def write_(self, fragment: Fragment, value: Tensor) -> None:
        self._values[fragment.index] = value

    def forget(self) -> None:
        self._values.zero_()


def speeds_of(layout: Layout, upload_bytes_per_second: float) -> list[Speed]:
    speed = partial(Speed, step_seconds=STEP_SECONDS, link_seconds=_LINK_SECONDS, jitter=0.02)
    download = upload_bytes_per_second * (1 if layout.is_syncer_at_home else DOWNLOAD_FACTOR)
    remote = speed(upload_bytes_per_second=upload_bytes_per_second, bytes_per_second=download)
    first = speed(link_seconds=0.001) if layout.is_syncer_at_home else remote
    return [first] + [remote] * (len(layout.starts) - 1)


def simulate(
    layout: Layout,
    upload_steps: float,
    *,
    models: Sequence[Model] = (),
    num_parameters: int = NUM_PARAMETERS,
    uploads_base: bool = False,
    seed: int = 0,
) -> tuple[Outcome, VirtualRun]:
    """Train one epoch, in which each position is one batch."""
    num_fragments = layout_of(SyncerConfig(), {"all": (num_parameters,)}).num_fragments
    models = models or [StandIn(num_fragments) for _ in layout.starts]
    settings = {"expected_learners": len(models)} if layout.waits_for_all else {}
    config = SyncerConfig(recipe_learners=len(models), **settings)
    speeds = speeds_of(layout, 2 * num_parameters / (upload_steps * STEP_SECONDS))
    data = DataSpec("batches", "sequential", epoch_size=layout.num_steps, step_size=1, num_epochs=1)
    starts = [start * STEP_SECONDS for start in layout.starts]
    run = VirtualRun(
        config,
        models,
        speeds,
        seed=seed,
        data=data,
        uploads_base=uploads_base,
        start_seconds=starts,
        stands_for=RealSize(num_parameters),
    )
    if layout.preemption:
        at_share, notice_steps, away_steps = layout.preemption
        preempt = partial(run.preempt, len(models) - 1, notice_steps * STEP_SECONDS, away_steps * STEP_SECONDS)
        run.at(max(at_share * layout.num_steps * STEP_SECONDS, starts[-1]), preempt)
    run.run(until=100 * (layout.num_steps + upload_steps) * STEP_SECONDS)
    if not run.is_over:
        raise SystemExit(f"The run of {layout} with uploads of {upload_steps} steps does not end.")
    stays = []
    for process in run.processes:
        marks = process.milestones
        times = marks.started_at, marks.first_step_at, marks.last_step_at, marks.exited_at or math.inf
        in_steps = [None if seconds is None else seconds / STEP_SECONDS for seconds in times]
        stays.append(Stay(process.learner_id, process.state.counters.steps, *in_steps))
    # Virtual links have none of the overhead that the plan deducts.
    planned = planned_steps(layout, PAYLOAD_FRACTION * upload_steps, num_parameters, num_fragments)
    return Outcome(layout.num_steps, run.saved_at / STEP_SECONDS, stays, planned), run


def _has_baseline(layout: Layout) -> bool:
    """Return whether the first learner alone would take longer than one machine, because it has to upload."""
    return len(layout.starts) > 1 and not layout.is_syncer_at_home


def measure(layout: Layout, upload_steps: float, arguments: argparse.Namespace) -> str:
    """Return the description of one job, or its cell in the grid."""
    options = {name: getattr(arguments, name) for name in ("num_parameters", "uploads_base", "seed")}
    if arguments.sft:
        import whole_job_sft as sft  # imports Transformers, which takes longer than a run without it

        models = [sft.HomeLearner(layout.num_steps, arguments.seed) for _ in layout.starts]
        outcome, run = simulate(layout, upload_steps, models=models, **options)
        losses = sft.compare(run.state.tensors(), layout.num_steps, len(models), arguments.seed)
        extra = f", {losses.progress:.2f}" if arguments.grid else f"\n  {losses}"
    else:
        outcome, run = simulate(layout, upload_steps, **options)
        extra = f", {outcome.plan_error:+.0%}" if arguments.grid else ""
        if arguments.grid and _has_baseline(layout):
            single, _ = simulate(LAYOUTS["single"]._replace(num_steps=layout.num_steps), upload_steps, **options)
            extra += f", {single.written_at / outcome.written_at:.2f}"
    if arguments.grid:
        return f"{outcome.speedup:.2f} ({outcome.return_speedup:.2f}){extra} [{run.mean_interval:.0f}]"
    return f"{outcome}{extra}\n  The mean interval is {run.mean_interval:.1f} steps."


def print_grid(name: str, arguments: argparse.Namespace) -> None:
    uploads = arguments.upload_steps or GRID_UPLOAD_STEPS
    extra = "the progress" if arguments.sft else "the error of `plan`"
    if _has_baseline(LAYOUTS[name]) and not arguments.sft:
        extra += ", and the speedup over `single`"
    print(f"\n{name}: the speedup until the model is written (until all return), {extra} [the mean interval]\n")
    print("| Steps |", " | ".join(f"Upload of {upload:,g}" for upload in uploads), "|")
    print("|--:" * (1 + len(uploads)) + "|")
    for num_steps in arguments.steps or GRID_STEPS:
        layout = LAYOUTS[name]._replace(num_steps=num_steps)
        cells = [measure(layout, upload, arguments) for upload in uploads]
        print(f"| {num_steps:,} |", " | ".join(cells), "|", flush=True)


def print_jobs(name: str, arguments: argparse.Namespace) -> None:
    for num_steps in arguments.steps or [LAYOUTS[name].num_steps]:
        for upload in arguments.upload_steps or [260]:
            description = measure(LAYOUTS[name]._replace(num_steps=num_steps), upload, arguments)
            print(f"{name}, upload of {upload:g}: {description}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("layouts", nargs="*", default=["cloud", "homes", "together", "four"])
    parser.add_argument("--steps", nargs="+", type=int, help="that one machine needs")
    parser.add_argument("--upload-steps", nargs="+", type=float)
    parser.add_argument("--grid", action="store_true", help="print a table of job lengths by links")
    parser.add_argument("--sft", action="store_true", help="train a real model")
    parser.add_argument("--uploads-base", action="store_true", help="the syncer lacks the base model")
    parser.add_argument("--num-parameters", type=int, default=NUM_PARAMETERS, help="that the model stands for")
    parser.add_argument("--seed", type=int, default=0)
    arguments = parser.parse_args()
    if not set(arguments.layouts) <= set(LAYOUTS):
        parser.error(f"the layouts are {', '.join(LAYOUTS)}")
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    for name in arguments.layouts:
        (print_grid if arguments.grid else print_jobs)(name, arguments)


if __name__ == "__main__":
    main()
