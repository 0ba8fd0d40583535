"""Implements the ``hf-diloco plan`` command."""

import math
from typing import Annotated, Any

import typer
from rich.console import Console
from rich.table import Table

from hf_diloco.cli.options import with_settings
from hf_diloco.errors import ConfigError

_MAX_ACCUMULATION = 10**6
_MAX_JOB_STEPS = 10**12
_MAX_ROUND_TRIP_MS = 10_000


def _positive(param: typer.CallbackParam, value: float | None) -> float | None:
    if value is not None and not 1e-6 <= value < math.inf:
        raise ConfigError(f"{param.opts[0]} must be a finite number of at least 1e-6, not {value:g}.")
    return value


def _price(value: float | None) -> float | None:
    if value is not None and not 0 <= value < math.inf:
        raise ConfigError(f"--price-per-gb must be a finite number of at least 0, not {value:g}.")
    return value


def _plausible_round_trip(value: float) -> float:
    if not 0 <= value <= _MAX_ROUND_TRIP_MS:
        raise ConfigError(f"--round-trip-ms must be between 0 and {_MAX_ROUND_TRIP_MS:,}, not {value:g}.")
    return value


@with_settings
def plan(
    model: Annotated[
        str,
        typer.Argument(
            metavar="MODEL", help="A Hub model, a model directory, a config.json, or a parameter count (135M, 7B)."
        ),
    ],
    settings: dict[str, Any],
    num_learners: Annotated[int, typer.Option("--num-learners", "--learners", min=1, help="Number of learners.")] = 2,
    step_seconds: Annotated[
        float,
        typer.Option(
            callback=_positive,
            help="Time of one optimizer step, with all its accumulated batches, when one machine runs the script.",
        ),
    ] = 1.0,
    line_mbit: Annotated[
        float,
        typer.Option(
            "--bandwidth-mbps",
            "--upload-mbps",
            "--line-mbit",
            callback=_positive,
            help="Upload bandwidth of each learner in Mbit/s.",
        ),
    ] = 1000.0,
    syncer_line_mbit: Annotated[
        float | None,
        typer.Option(
            "--syncer-bandwidth-mbps",
            "--syncer-line-mbit",
            callback=_positive,
            show_default="that of a learner, in its faster direction",
            help="Bandwidth of each syncer host in Mbit/s.",
        ),
    ] = None,
    round_trip_ms: Annotated[
        float,
        typer.Option(callback=_plausible_round_trip, help="Round trip to the syncer. `hf-diloco doctor` measures it."),
    ] = 0.0,
    syncer_memory_gb: Annotated[float, typer.Option(callback=_positive, help="Memory of each syncer host.")] = 128.0,
    syncer_cores: Annotated[
        int | None,
        typer.Option(min=1, show_default="enough for pre-training", help="CPU cores of each syncer host."),
    ] = None,
    nproc_per_learner: Annotated[int, typer.Option(min=1, help="Processes per learner.")] = 1,
    spot: Annotated[
        bool,
        typer.Option("--spot", help="Assume that each learner crashes about every two hours, and is replaced at once."),
    ] = False,
    lora_rank: Annotated[
        int | None,
        typer.Option(min=1, show_default=False, help="Train LoRA adapters of this rank, on all linear layers."),
    ] = None,
    download_mbps: Annotated[
        float | None,
        typer.Option(callback=_positive, show_default="--bandwidth-mbps", help="Download bandwidth of each learner."),
    ] = None,
    job_steps: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=_MAX_JOB_STEPS,
            show_default="from --total-steps",
            help="Optimizer steps that one machine needs for the whole job.",
        ),
    ] = None,
    gradient_accumulation_steps: Annotated[
        int | None,
        typer.Option(
            min=1, max=_MAX_ACCUMULATION, show_default="1", help="Batches in one optimizer step of the script."
        ),
    ] = None,
    per_device_train_batch_size: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=_MAX_ACCUMULATION,
            show_default="8",
            help="Examples in a batch on one device. Pass 1 if learners cannot divide it, as with a contrastive loss.",
        ),
    ] = None,
    muon: Annotated[
        bool, typer.Option("--muon", help="The script uses Muon, for which a run merges more often.")
    ] = False,
    price_per_gb: Annotated[
        float | None,
        typer.Option(callback=_price, show_default=False, help="What your provider charges for sending one GB."),
    ] = None,
    details: Annotated[
        bool, typer.Option("--details", help="Also show bandwidth, CPU, disk writes and goodput.")
    ] = False,
) -> None:
    """Estimate a run's time and traffic, and the syncer that it needs.

    Describe the job as one machine runs it, with --job-steps, --step-seconds and --gradient-accumulation-steps. The
    estimates are for the commands that are printed below them.

    The estimates assume equal links. With unequal ones, the syncer needs up to 4 more bytes of memory per trainable
    parameter. A mirror needs disk space for up to three more checkpoints.
    """
    # These modules load torch, which takes seconds.
    from hf_diloco.cli.commands.plan_advice import commands, missing_inputs, notes
    from hf_diloco.cli.commands.plan_rows import detail_rows, main_rows
    from hf_diloco.learner.model.shapes import trained_shapes
    from hf_diloco.tools.simulate.forecast import Forecast, Script
    from hf_diloco.tools.simulate.merge_cost import SyncerCpu
    from hf_diloco.tools.simulate.plan import OWNED, SPOT, Site

    shapes = trained_shapes(model, lora_rank)
    site = Site(
        num_learners=num_learners,
        step_seconds=step_seconds,
        learner_mbit=line_mbit,
        learner_download_mbit=download_mbps,
        syncer_mbit=syncer_line_mbit or max(line_mbit, download_mbps or 0),
        round_trip_seconds=round_trip_ms / 1000,
        machines=SPOT if spot else OWNED,
        syncer_memory_bytes=syncer_memory_gb * 1e9,
        syncer_cpu=SyncerCpu(syncer_cores) if syncer_cores else None,
        has_accelerators=True,
    )
    script = Script(
        shapes=shapes,
        num_steps=job_steps,
        accumulation=gradient_accumulation_steps,
        device_batch=per_device_train_batch_size,
        num_ranks=nproc_per_learner,
        uses_muon=muon,
        is_adapter=lora_rank is not None,
    )
    forecast = Forecast(script, settings, site)
    table = Table(box=None, pad_edge=False, show_header=False)
    for row in (*main_rows(forecast, price_per_gb), *(detail_rows(forecast) if details else ())):
        table.add_row(*row)
    typer.echo(
        f"Estimates for {forecast.needs.layout.num_parameters:,} trained parameters, {num_learners} learners, "
        f"{forecast.job_steps:,} steps of {step_seconds:g} s, {line_mbit:,g} Mbit/s"
        + (f" up and {download_mbps:,g} down" if download_mbps else "")
        + (f", {round_trip_ms:g} ms round trip" if round_trip_ms else "")
        + (", spot instances\n" if spot else "\n")
    )
    Console(highlight=False).print(table)
    for lines in (missing_inputs(forecast), [commands(forecast)], notes(forecast)):
        if paragraph := "\n".join(lines):
            typer.echo(f"\n{paragraph}")
