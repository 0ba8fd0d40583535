"""``hf-diloco plan``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.console import Console
from rich.table import Table

from hf_diloco.cli.options import as_flags, with_settings

if TYPE_CHECKING:
    from hf_diloco.simulate.plan import Needs, Site

_GIGABYTE = 1e9
_COUNTED = "within 10 %"
_AT_MOST = "at most; within 10 % for small models"
_AT_LEAST = "at least: what the lines allow"
_ROUGH = "roughly: from failures that others have published"
_FAR_APART = 10  # times the default H
_AS_GOOD = 0.95  # of our goodput: then data-parallel training, which learns more from each token, is the better choice


@with_settings
def plan(
    model: Annotated[
        str,
        typer.Argument(
            metavar="MODEL",
            help="A directory with a config.json, such a file, a name on the hub, or how many parameters (135M, 7B).",
        ),
    ],
    settings: dict[str, Any],
    num_learners: Annotated[
        int, typer.Option("--num-learners", "--learners", min=1, help="How many are to train.")
    ] = 2,
    step_seconds: Annotated[float, typer.Option(min=1e-6, help="How long an inner step takes.")] = 1.0,
    line_mbit: Annotated[
        float, typer.Option(min=1e-6, help="Mbit/s of each learner's line to the syncer, in its slower direction.")
    ] = 1000.0,
    syncer_line_mbit: Annotated[
        float | None, typer.Option(min=1e-6, show_default="as --line-mbit", help="The same of the syncer's line.")
    ] = None,
    spot: Annotated[
        bool, typer.Option("--spot", help="The machines are spot instances, taken away at any time.")
    ] = False,
    lora_rank: Annotated[
        int | None,
        typer.Option(min=1, show_default=False, help="Train LoRA adapters of this rank, on all linear layers."),
    ] = None,
) -> None:
    """Say what a run would need and get, before anything starts: network, memory, disk, goodput, settings.

    Settings of the run that are not given are chosen so that the lines carry them.
    """
    from hf_diloco.model.shapes import trained_shapes  # these load torch, which takes seconds
    from hf_diloco.simulate.cluster import DECOUPLED, ELASTIC
    from hf_diloco.simulate.plan import OWNED, SPOT, Needs, Site, goodput, recommended

    site = Site(
        num_learners=num_learners,
        step_seconds=step_seconds,
        learner_mbit=line_mbit,
        syncer_mbit=syncer_line_mbit or line_mbit,
        machines=SPOT if spot else OWNED,
    )
    shapes = trained_shapes(model, lora_rank)
    needs = Needs(shapes, recommended(shapes, settings, site), num_learners)
    goodputs = goodput(needs, site, DECOUPLED), goodput(needs, site, ELASTIC)
    console = Console(highlight=False, soft_wrap=True)
    console.print(
        f"{needs.layout.num_parameters:,} trained parameters, {num_learners} learners, {step_seconds:g} s a step, "
        f"lines of {line_mbit:,g} Mbit/s, {'spot instances' if spot else 'machines that stay'}"
    )
    console.print(_table(needs, site, goodputs), _advice(needs, site, settings, goodputs), sep="\n")


def _table(needs: Needs, site: Site, goodputs: tuple[float, float]) -> Table:
    mbit = needs.mbit(site.step_seconds)
    table = Table(box=None, pad_edge=False, header_style="bold")
    for column in ("", "", "how sure"):
        table.add_column(column)
    for row in (
        ("network of a learner", f"{_figures(mbit)} Mbit/s up, as much down", _COUNTED),
        ("network of the syncer", f"{_figures(mbit * site.num_learners)} Mbit/s in, as much out", _COUNTED),
        ("to join", f"{_figures(needs.join / _GIGABYTE)} GB up for the first, down for who is late", _COUNTED),
        ("memory of the syncer", f"{_figures(needs.memory / _GIGABYTE)} GB", _AT_MOST),
        ("disk of the syncer", f"{_figures(needs.disk(site.step_seconds) / _GIGABYTE)} GB", _COUNTED),
        ("first merge", f"{needs.seconds_to_first_merge(site):,.0f} s after the first learner is there", _AT_LEAST),
        ("goodput", f"{goodputs[0]:.1%} of the time that machines are there", _ROUGH),
        ("  data-parallel, elastic", f"{goodputs[1]:.1%} on these machines and lines", _ROUGH),
    ):
        table.add_row(*row)
    return table


def _figures(value: float) -> str:
    """Three of them, or all before the point."""
    return f"{value:,.3g}" if value < 1000 else f"{value:,.0f}"


def _advice(needs: Needs, site: Site, given: dict[str, Any], goodputs: tuple[float, float]) -> str:
    """The settings that go with these numbers."""
    config = needs.config
    chosen = {name: getattr(config, name) for name in ("sync_every", "wire_format")}
    flags = {**{name: value for name, value in chosen.items() if value != _default(name)}, **given}
    lines = [
        f"Recommended for M = {site.num_learners} learners: H = {config.sync_every}, P = {needs.layout.num_fragments}, "
        f"K = {config.min_quorum}, {config.wire_format} on the wire:",
        " ".join(["  hf-diloco launch --num-learners", str(site.num_learners), *as_flags(flags), "train.py"]),
    ]
    if (excess := needs.mbit(site.step_seconds) / site.mbit_for_each) > 1:
        lines.append(
            f"But these lines have only {_figures(site.mbit_for_each)} Mbit/s for each learner: merges would come "
            f"{_figures(excess)} times as rarely as asked for. Leave --sync-every away to have it chosen."
        )
    if config.sync_every > _FAR_APART * _default("sync_every"):
        minutes = config.sync_every * site.step_seconds / 60
        lines.append(
            f"But these lines allow a merge of each fragment only every {_figures(minutes)} minutes, and it has not "
            "been measured what that does to the model. Faster lines or LoRA (--lora-rank) bring the merges closer."
        )
    if site.num_learners > 1 and goodputs[1] >= _AS_GOOD * goodputs[0]:
        lines.append(
            "But these lines and machines carry data-parallel training as well, which makes the better model of the "
            "same tokens (docs/quality.md): one learner, on all machines."
        )
    return "\n".join(lines)


def _default(name: str) -> Any:
    from hf_diloco.core.settings import SyncerConfig

    return getattr(SyncerConfig(), name)
