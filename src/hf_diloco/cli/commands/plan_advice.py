"""Formats the commands and the warnings that follow the estimates of ``hf-diloco plan``."""

import shlex
from collections.abc import Iterator
from itertools import groupby

from hf_diloco.cli.commands.plan_rows import LONG_SYNC_EVERY, cores, figures, size
from hf_diloco.core.quality_warnings import few_merges_warning, large_batch_warning
from hf_diloco.launcher.commands import as_flags
from hf_diloco.protocol.syncer.transfers.link_policy import SMALLEST_FORMAT
from hf_diloco.tools.simulate.forecast import DEFAULT_DEVICE_BATCH, Forecast
from hf_diloco.tools.simulate.merge_cost import SyncerCpu
from hf_diloco.tools.simulate.syncer_size import CORE_COUNTS

_COMPARABLE_GOODPUT = 0.95
_MAX_RANKS_PER_NODE = 8
_DAMPING_BY_BLOCKS = {
    None: "has no time to damp, which can raise the loss by several percent",
    4: "whitens quarters of each matrix, which helps much less",
    2: "whitens halves of each matrix, which helps less",
    1: "whitens whole matrices",
}


def commands(forecast: Forecast) -> str:
    """Say what the run will choose by itself, and how to start it."""
    needs, settings, num_ranks = forecast.needs, forecast.settings, forecast.script.num_ranks
    ranks = as_flags({"nproc_per_learner": num_ranks} if num_ranks > 1 else {})
    syncer = as_flags({"expected_learners": needs.num_learners, **settings})
    fragments = "1 fragment," if needs.layout.num_fragments == 1 else f"{needs.layout.num_fragments} fragments, each"
    formats = needs.upload_format
    if needs.links.download_format != formats:
        formats += f" up and {needs.links.download_format} down"
    lines = [
        f"Expected: {fragments} merged every {needs.sync_every} steps in {formats}.",
        "Start the syncer on HOST, and join from each machine with a copy of runs/a/token:",
        _command("syncer", "--listen", "0.0.0.0:29600", "--run-dir", "runs/a", *syncer),
        _command("join", "HOST:29600", "--token-file", "token", *ranks, "train.py"),
    ]
    spans_nodes = num_ranks > _MAX_RANKS_PER_NODE
    if spans_nodes:
        lines[-1] = (
            f"A learner of {num_ranks} processes usually spans several nodes. Add DiLoCoCallback to the script, and "
            "start it with your own launcher, with HF_DILOCO_SYNCER and HF_DILOCO_TOKEN_FILE set on each node."
        )
    if needs.config.syncer_shards > 1:
        lines += [
            "Start the second syncer shard on a host of its own:",
            _command("shard", "HOST:29600", "--index", "1", "--shard-dir", "runs/a-shard", "--token-file", "token"),
        ]
    if needs.config.syncer_shards > 2:
        lines.append(f"Do the same for each further shard, up to --index {needs.config.syncer_shards - 1}.")
    if not spans_nodes:
        launch = _command("launch", "--num-learners", str(needs.num_learners), *ranks, *as_flags(settings), "train.py")
        lines += ["Or start everything with one command:", launch]
    return "\n".join(lines)


def _command(*words: str) -> str:
    return f"  hf-diloco {shlex.join(words)}"


def missing_inputs(forecast: Forecast) -> Iterator[str]:
    """Ask for the options whose absence may make the estimates far too low."""
    config = forecast.needs.config
    if not forecast.has_length:
        hint = (
            f": {config.total_tokens:,} divided by the tokens in a step of one machine" if config.total_tokens else ""
        )
        yield f"The {forecast.job_steps:,} steps are an example. For your job, pass --job-steps{hint}."
    script = forecast.script
    if script.accumulation is None and script.device_batch is None and round(forecast.batch_growth, 1) > 1:
        yield (
            "Pass the script's --gradient-accumulation-steps and --per-device-train-batch-size. These estimates assume "
            f"1 and {DEFAULT_DEVICE_BATCH}. With more, the learners take shorter steps, and may send up to "
            f"{figures(forecast.batch_growth)} times as much."
        )


def notes(forecast: Forecast) -> Iterator[str]:
    """Say what limits the run, and what else the user could do."""
    needs, site = forecast.needs, forecast.site
    if warning := large_batch_warning(forecast.batch_growth, is_planned=True):
        yield warning
    if site.num_learners > 1 and (warning := few_merges_warning(forecast.num_intervals, is_planned=True)):
        yield warning
    yield from _hardware_limits(forecast)
    if needs.may_whiten:
        yield from _damping_notes(forecast)
    is_coarse = needs.upload_format == SMALLEST_FORMAT
    if needs.sync_every > LONG_SYNC_EVERY:
        yield (
            f"Model quality has not been measured with {needs.sync_every:,} steps between merges. More bandwidth "
            "allows a shorter interval."
        )
    elif is_coarse and site.num_learners > 1:
        yield f"Updates in {SMALLEST_FORMAT} raise the loss, which lowers the speedup."
    if not forecast.script.is_adapter and (is_coarse or needs.config.syncer_shards > 1):
        yield (
            "If you are fine-tuning, consider LoRA, which needs far less bandwidth and a smaller syncer. To compare, "
            "pass the model's name or config.json with --lora-rank 16."
        )
    if site.num_learners > 1 and forecast.data_parallel_goodput >= _COMPARABLE_GOODPUT * forecast.goodput:
        yield "Data-parallel training is about as fast on this hardware, and is simpler to operate."


def _damping_notes(forecast: Forecast) -> Iterator[str]:
    """Say how well the syncer damps, and what a smaller or a larger one would change."""
    needs, num_cores = forecast.needs, forecast.cpu.cores
    num_blocks: dict[int, int | None] = {}
    for count in sorted({num_cores, *CORE_COUNTS}):
        plan = needs.whitening(SyncerCpu(count), forecast.site.step_seconds)
        num_blocks[count] = plan.num_blocks if plan else None
    if all(blocks == 1 for blocks in num_blocks.values()):
        return
    yield "Pre-training needs the syncer's CPU for damping. Fine-tuning at a low learning rate does not."
    for blocks, counts in groupby(num_blocks, num_blocks.get):
        *smaller, largest = counts
        size_range = f"{smaller[0]} to {cores(largest)}" if smaller else cores(largest)
        yield f"  With {size_range}, the syncer {_DAMPING_BY_BLOCKS[blocks]}."


def _hardware_limits(forecast: Forecast) -> Iterator[str]:
    needs, site = forecast.needs, forecast.site
    if needs.config.syncer_shards > 1:
        yield (
            "These estimates assume one host per syncer shard, as with --backend ray or `hf-diloco shard`. "
            "Pass --syncer-shards 1 to plan for a single host."
        )
    if needs.memory > site.syncer_memory_bytes:
        yield (
            f"The syncer does not fit in {size(site.syncer_memory_bytes)} per host. Raise --syncer-memory-gb, or omit "
            "--syncer-shards."
        )
    if (excess := needs.network_load(site)) > 1:
        yield (
            f"With {figures(needs.available_mbit(site))} Mbit/s per learner, merges will be {figures(excess)} times "
            "less frequent than requested. Omit --sync-every and --preset to get an interval that fits."
        )
    if (load := needs.cpu_load(site)) > 1:
        yield (
            f"The syncer's CPU will make merges {figures(load)} times less frequent than requested. Use more "
            "--syncer-cores, or omit --sync-every, --syncer-shards and --preset to get settings that fit."
        )
    if (load := needs.cpu_seconds(forecast.cpu).learner * needs.merges_per_second(site)) > 1:
        yield (
            f"Encoding on the learners will make merges {figures(load)} times less frequent than requested. Raise "
            "HF_DILOCO_LEARNER_THREADS or --sync-every."
        )
    if site.connection_mbit < min(site.learner_mbit, site.syncer_mbit / site.num_learners):
        yield (
            f"At this round trip, a connection carries at most {figures(site.connection_mbit)} Mbit/s with default "
            "TCP settings. A learner has one connection to each syncer shard."
        )
    if (excess := needs.merges_per_second(site) / needs.merges_per_second_in_flight(site)) > 1:
        yield f"The round trip will make merges {figures(excess)} times less frequent. Raise --sync-every."
