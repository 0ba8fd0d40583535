"""Formats the estimates of ``hf-diloco plan`` as the rows of a table."""

import math
import statistics
from collections.abc import Iterator

from hf_diloco.storage.catalog.catalog import MAX_CANDIDATES
from hf_diloco.tools.simulate.forecast import Forecast, efficiency_range

LONG_SYNC_EVERY = 200  # about the longest interval that is predicted for a job of benchmarks/quality/speedup.py
_DAY_SECONDS = 24 * 3600

Row = tuple[str, str]


def main_rows(forecast: Forecast, price_per_gb: float | None) -> Iterator[Row]:
    """Yield what a user needs to decide whether the run pays."""
    needs, site = forecast.needs, forecast.site
    alone = _duration(forecast.seconds_alone)
    yield "time for the same tokens", f"{_duration(forecast.seconds())}, against {alone} on one machine"
    if site.num_learners > 1:
        yield "speedup at equal loss", _speedup(forecast)
    yield "traffic of each learner", f"{size(forecast.upload_bytes)} up and {size(forecast.download_bytes)} down"
    yield "total traffic", size(forecast.total_bytes)
    if price_per_gb is not None:
        price = forecast.total_bytes / 1e9 * price_per_gb
        yield "price of the traffic", f"{price:,.2f} at {price_per_gb:g} per GB, if every sender pays"
    precision = "exact" if needs.late_join == needs.join else "rounded for a slow link"
    download = f"{size(needs.late_join)} ({precision}) in {_duration(needs.join_seconds(site))}"
    yield "a replacement's download", download + (", and the base model" if forecast.script.is_adapter else "")
    yield "syncer to rent", _syncer_hosts(forecast)
    yield "memory of a learner", f"{size(needs.learner_memory)} of extra host memory on rank 0"


def _speedup(forecast: Forecast) -> str:
    speedup = forecast.seconds_alone / forecast.seconds()
    if speedup <= 1:
        return "no faster than one machine"
    if forecast.needs.config.recipe_learners != 1:
        return "measured only for runs that share a one-machine recipe"
    if forecast.needs.sync_every > LONG_SYNC_EVERY:
        return "not measured with merges this rare"
    num_learners, num_merges = forecast.site.num_learners, round(forecast.num_intervals)
    merges = f"{num_merges:,} merge{'s' * (num_merges != 1)} per fragment"
    if (measured := efficiency_range(num_learners, num_merges)) is None:
        return f"not measured with {num_learners} learners and {merges}"
    lowest, highest = f"{measured.lowest * speedup:.1f}", f"{measured.highest * speedup:.1f}"
    estimate = f"about {lowest}" if lowest == highest else f"{lowest} to {highest}"
    return f"{estimate}, extrapolated from small models for {merges}. A larger model may gain less."


def _syncer_hosts(forecast: Forecast) -> str:
    needs, site = forecast.needs, forecast.site
    num_hosts = needs.config.syncer_shards
    parts = [cores(forecast.cpu.cores)]
    largest_disk = needs.disk(site.step_seconds, needs.early_merges(site)[: forecast.num_steps])
    disk = min(largest_disk, needs.recommended_disk())
    parts += [f"{math.ceil(needs.memory / 1e9):,} GB of memory", f"{math.ceil(disk / 1e9):,} GB of disk"]
    hosts = "1 host" if num_hosts == 1 else f"{num_hosts} hosts, each"
    return f"{hosts} with {', '.join(parts)} and {figures(site.syncer_mbit)} Mbit/s"


def detail_rows(forecast: Forecast) -> Iterator[Row]:
    """Yield the rows of ``--details``, in groups."""
    syncer = "a syncer shard" if forecast.needs.config.syncer_shards > 1 else "the syncer"
    for group in (_time_rows(forecast), _network_rows(forecast, syncer), _host_rows(forecast, syncer)):
        yield "", ""
        yield from group


def _time_rows(forecast: Forecast) -> Iterator[Row]:
    needs, site = forecast.needs, forecast.site
    yield "steps of each learner", f"{forecast.num_steps:,}, of {figures(site.step_seconds)} s each"
    yield "merge interval", f"{figures(forecast.num_steps / forecast.num_intervals)} steps on average"
    if needs.config.syncer_shards == 1:
        yield (
            "time without a syncer host",
            f"{_duration(forecast.seconds(is_syncer_at_home=True))}, if a learner hosts it",
        )
        seconds = forecast.seconds(is_syncer_at_home=True, others_join_late=True)
        yield "", f"{_duration(seconds)}, if that learner also starts before the others"
    upload = _duration(needs.initial_upload_seconds(site, is_bf16=True))
    yield "upload of the base model", f"{upload} more if the syncer cannot download it, or twice that in fp32"
    yield "  first merge", f"after at least {figures(needs.seconds_to_first_merge(site))} s in fp32"
    yield "goodput", f"{forecast.goodput:.1%}, if each machine fails every {_duration(site.machines.up_seconds)}"
    yield "  elastic data-parallel", f"{forecast.data_parallel_goodput:.1%}, as it waits for the links at every step"


def _network_rows(forecast: Forecast, syncer: str) -> Iterator[Row]:
    needs, site = forecast.needs, forecast.site
    down = needs.mbit(site.step_seconds)
    up = down * needs.uploads / needs.merges
    num_links = site.num_learners * needs.shard_fraction
    yield "network of a learner", f"sends {figures(up)} and receives {figures(down)} Mbit/s"
    yield f"network of {syncer}", f"sends {figures(down * num_links)} and receives {figures(up * num_links)} Mbit/s"
    if early := needs.early_merges(site)[: forecast.num_steps]:
        factor = needs.traffic(statistics.fmean(early)) / needs.per_step
        yield "  until the interval settles", f"{factor:.1f} times these rates, in the first {len(early):,} steps"


def _host_rows(forecast: Forecast, syncer: str) -> Iterator[Row]:
    needs, site = forecast.needs, forecast.site
    if needs.paused_learner_memory > needs.learner_memory:
        yield "memory of a paused learner", f"up to {size(needs.paused_learner_memory)}, as during an evaluation"
    if needs.config.eval_every:
        yield "disk of a learner", f"{size(needs.join)} in TMPDIR for --eval-every"
    yield f"CPU of {syncer}", f"{needs.cpu_load(site):.0%} busy with {cores(forecast.cpu.cores)}, estimated"
    if needs.may_whiten:
        plan = needs.whitening(forecast.cpu, site.step_seconds)
        pace = plan and f"has time to merge a fragment every {plan.min_interval:.1f} steps"
        yield "  with damping", pace or "needs more cores"
    needed, possible = needs.merges_per_second(site), needs.max_merges_per_second(site)
    yield "  merges per second", f"{figures(needed)} needed, {figures(possible)} possible"
    yield f"memory of {syncer}", size(needs.memory)
    is_sharded = needs.config.syncer_shards > 1
    early = needs.early_merges(site)[: forecast.num_steps]
    disks = [needs.shard_disk, needs.disk] if is_sharded else [needs.disk]
    for name, disk in zip((f"disk of {syncer}", "  coordinator"), disks, strict=False):
        finished, resumed = (size(disk(site.step_seconds, early, finishes=value)) for value in (True, False))
        yield name, f"{finished}, or up to {resumed} if stopped and resumed, with all checkpoints"
    yield "  best model", f"up to {size((1 + MAX_CANDIDATES) * needs.checkpoint)} more, if the script selects one"
    others = f", and {size(needs.required_disk(1))} on each other shard" if is_sharded else ""
    yield "  free space to start", size(needs.required_disk(0)) + others
    journal, checkpoints = needs.disk_bytes_per_second(site.step_seconds)
    yield "  writes per day", f"up to {size(_DAY_SECONDS * (journal + checkpoints))} in steady state"
    yield "  event tape", f"{size(needs.tape(site, forecast.num_steps))} more by the end"
    if needs.held_copy:
        place = "in memory if there is room, or else on disk" if needs.holds_copies_in_memory else "on disk"
        yield "learners that miss merges", f"{size(needs.lagging_memory)} more memory on {syncer}"
        yield "  a copy for each of them", f"{size(needs.held_copy)} {place}"
        num_intervals = _DAY_SECONDS / site.step_seconds / needs.sync_every
        yield "  writes per day", f"up to {size(num_intervals * needs.held_copy)} for each copy on disk"


def cores(number: int) -> str:
    """Format a number of cores."""
    return f"{number} core{'s' * (number > 1)}"


def figures(value: float) -> str:
    """Format a number with three significant digits, or as a whole number if it is 100 or more."""
    return f"{value:.3g}" if value < 100 else f"{value:,.0f}"


def size(size_bytes: float) -> str:
    """Format a size in GB, which is the unit of prices, or in MB if it is smaller."""
    return f"{figures(size_bytes / 1e9)} GB" if size_bytes >= 1e9 else f"{figures(size_bytes / 1e6)} MB"


def _duration(seconds: float) -> str:
    for unit, unit_seconds in (("h", 3600), ("min", 60)):
        if seconds >= 2 * unit_seconds:
            return f"{figures(seconds / unit_seconds)} {unit}"
    return f"{figures(seconds)} s"
