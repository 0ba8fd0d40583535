"""Estimates a run's bandwidth, CPU, memory, disk use and goodput, and recommends settings for the hardware.

The estimates use the same fragment layout, merge schedule, link policy and flow control as a real run.
`benchmarks/planning/plan.py` compares them with measurements.
"""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from hf_diloco.algorithm.codec import encoded_size
from hf_diloco.algorithm.matrix_shapes import typical_width
from hf_diloco.algorithm.rules import rule_of
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.memory import MAX_HELD_BYTES, MAX_QUEUED_BYTES, MERGE_CACHE_BYTES, SHARD_CHUNK_BYTES
from hf_diloco.core.settings import MAX_SYNCER_SHARDS, SyncerConfig, with_given, with_implied_settings
from hf_diloco.errors import ConfigError
from hf_diloco.links.port.stripe import STREAM_WINDOW_BYTES, num_streams_for
from hf_diloco.protocol.learner.copy_budget import CopyBudget
from hf_diloco.protocol.schedule import TrainingSpec
from hf_diloco.protocol.shards import COORDINATOR, fragments_of
from hf_diloco.protocol.syncer.damping.control import (
    USABLE_SHARE,
    MergeTime,
    WhiteningPlan,
    block_counts,
    plan_whitening,
)
from hf_diloco.protocol.syncer.damping.damper import llama_width, may_whiten
from hf_diloco.protocol.syncer.disk_policy import spares_disk
from hf_diloco.protocol.syncer.membership.members import Member, Members
from hf_diloco.protocol.syncer.merging.crashes import REMEMBERED_STEPS, expected_max_interval
from hf_diloco.protocol.syncer.merging.due_fragments import DueFragments
from hf_diloco.protocol.syncer.transfers.flow import Flow
from hf_diloco.protocol.syncer.transfers.link_policy import (
    PRECISE_FORMAT,
    SMALLEST_FORMAT,
    LinkSteps,
    allows_lagging,
    plan_links,
    relative_size,
)
from hf_diloco.storage.checkpoint_schedule import allows_long_journal, checkpoint_pause_seconds, max_journal_bytes
from hf_diloco.storage.run_spec import layout_of
from hf_diloco.storage.tape_parts import PART_BYTES
from hf_diloco.syncer.shards.capacity import (
    checkpoint_bytes_per_parameter,
    num_kept_checkpoints,
    recommended_disk_bytes,
    required_disk_bytes,
    state_bytes_per_parameter,
)
from hf_diloco.tools.simulate.cluster import ELASTIC, Cluster
from hf_diloco.tools.simulate.cluster_run import measure
from hf_diloco.tools.simulate.merge_cost import SyncerCpu

PAYLOAD_FRACTION = 0.9  # of the rate of a busy link; the rest goes to headers and congestion control
_RECONFIGURE_SECONDS = 12.0  # of elastic data-parallel training; fitted to arXiv 2604.21428, Table 1
_NUM_SIMULATED_FAILURES = 1000
_TAPE_COMPRESSION = 0.12  # size of a compressed part, relative to the original
_NUM_JOURNALS = 2  # those of the last two checkpoints
_NUM_LAGGING_BUFFERS = 2  # fp32 fragments: the copy that a lagging learner holds, and the one that replaces it
_MULTI_RANK_LAG_STEPS = 2
# Calibrated with benchmarks/planning/plan.py. benchmarks/README.md says on which models.
_PROCESS_BYTES = 165 * 10**6  # Python with PyTorch, without mapped files
_CONNECTION_BYTES = 5 * 10**6  # the RPC process at one end
_SCRATCH_BYTES = 24 * 10**6  # for encoding and merging
_NUM_SEND_BUFFERS = 2  # published differences on their way to the learners
_NUM_UPLOAD_BUFFERS = 4  # fp32 fragments, kept for reuse after the initial upload
_PROTOCOL_SECONDS_PER_UPDATE = 1.5e-3  # for messages and the tape; calibrated with benchmarks/syncer/syncer_rate.py
_JOURNAL_SECONDS_PER_BYTE = 0.7e-9  # of one core, to write a difference
_TRANSFER_SECONDS_PER_BYTE = 1.5e-9  # of one core, for TLS and the copies of a payload
_TAPE_BYTES_PER_MERGE = 350
_TAPE_BYTES_PER_DOWNLOAD = 160
_TAPE_BYTES_PER_UPDATE = 390
_TAPE_BYTES_PER_LEARNER_STEP = 220


@dataclass(frozen=True, kw_only=True)
class Machines:
    """Mean time to failure and mean time to recovery of one machine."""

    up_seconds: float
    away_seconds: float


# Llama 3 on 16,384 GPUs (arXiv 2407.21783): 3.8 interruptions in 1,000 days of a machine; restarts take 5 to 20 minutes
# (arXiv 2410.21680).
OWNED = Machines(up_seconds=1000 / 3.8 * 86400, away_seconds=12 * 60)
# One V100 at AWS (github.com/skypilot-org/spot-traces): up for 1.4 to 3.1 hours, then down for 0.8 to 2.9.
SPOT = Machines(up_seconds=2.2 * 3600, away_seconds=1.8 * 3600)


@dataclass(frozen=True, kw_only=True)
class Site:
    """The hardware available to a run. Bandwidths are in Mbit/s."""

    num_learners: int
    step_seconds: float
    learner_mbit: float  # of its upload
    syncer_mbit: float
    machines: Machines = OWNED
    syncer_memory_bytes: float = math.inf  # per host
    syncer_cpu: SyncerCpu | None = None  # None: never the limit
    round_trip_seconds: float = 0.0
    learner_download_mbit: float | None = None  # None means that a learner downloads as fast as it uploads.
    has_accelerators: bool = False

    @property
    def downstream(self) -> Site:
        """The same site, with the learners' download in place of their upload."""
        return replace(self, learner_mbit=self.learner_download_mbit or self.learner_mbit)

    @property
    def connection_mbit(self) -> float:
        """The maximum throughput of one connection in Mbit/s, as limited by latency and Linux's default TCP buffers."""
        if not self.round_trip_seconds:
            return math.inf
        in_flight = num_streams_for(self.round_trip_seconds) * STREAM_WINDOW_BYTES
        return in_flight * 8 / 1e6 / self.round_trip_seconds

    @property
    def mbit_for_each(self) -> float:
        """The bandwidth per learner when all learners send to one syncer host."""
        return min(self.learner_mbit, self.syncer_mbit / self.num_learners, self.connection_mbit)

    def seconds(self, size_bytes: float) -> float:
        """Return the transfer time if all learners exchange ``size_bytes`` with one syncer host at the same time."""
        return size_bytes * 8 / (self.mbit_for_each * 1e6)


class CpuSeconds(NamedTuple):
    """The wall-clock time in seconds that the syncer and a learner spend on one fragment merge."""

    merging: float  # on its syncer shard
    transfer: float  # on that shard, if the connections are spread over all cores
    learner: float  # in the background of each learner

    @property
    def syncer(self) -> float:
        """The total merge and transfer time on the syncer shard."""
        return self.merging + self.transfer


class Needs:
    """Estimates the resource requirements of a run. Sizes are in bytes, and traffic is per learner.

    Args:
        shapes: The shapes of the trainable tensors, by name.
        config: The run's settings.
        num_learners: The number of learners.
        num_ranks: The number of processes per learner.
        site: The links to which the run adapts its formats and interval. By default, they are unlimited.
        layout: The fragments for these shapes and settings, if the caller has them already.
        training: The script's optimizer, on which the early merges depend.
        is_adapter: Whether the tensors are LoRA adapters, which have their own early merges.

    Raises:
        ConfigError: The model is too small for the number of fragments or syncer shards.
    """

    def __init__(
        self,
        shapes: Mapping[str, Sequence[int]],
        config: SyncerConfig,
        num_learners: int,
        num_ranks: int = 1,
        site: Site | None = None,
        layout: FragmentLayout | None = None,
        *,
        training: TrainingSpec | None = None,
        is_adapter: bool = False,
    ) -> None:
        self._training = training
        self._is_adapter = is_adapter
        self.layout = layout or layout_of(config, shapes)
        self.config = config
        self.num_learners = num_learners
        self._num_fragments = self.layout.num_fragments
        self.resolved_config = replace(
            config, num_fragments=self._num_fragments, expected_learners=num_learners, min_quorum=1
        )
        sizes = [fragment.num_parameters for fragment in self.layout.fragments]
        num_of_size = Counter(sizes)  # a trillion parameters make thousands of fragments, of few sizes

        def model_bytes(wire_format: str) -> int:
            return sum(count * encoded_size(size, wire_format) for size, count in num_of_size.items())

        self.join = model_bytes("fp32")
        self.state = sum(sizes) * state_bytes_per_parameter(self.resolved_config)
        self.checkpoint = sum(sizes) * checkpoint_bytes_per_parameter(self.resolved_config)
        num_owned = len(fragments_of(COORDINATOR, config.syncer_shards, self._num_fragments))
        self.shard_fraction = num_owned / self._num_fragments  # of the largest shard

        link = self.link_steps(site) if site else LinkSteps()
        links = dict.fromkeys(range(num_learners), link)
        self.links = plan_links(self.resolved_config, links, num_parameters=self.layout.num_parameters)
        self._min_interval = self.links.min_interval if config.is_automatic("sync_every") else 0.0
        self._lifetime_steps = math.inf
        if site is not None and config.is_automatic("sync_every"):
            self._lifetime_steps = site.machines.up_seconds / site.step_seconds
        self._max_interval = min(config.sync_every, self._interval_after_crashes(REMEMBERED_STEPS))
        self.sync_every = max(round(self._max_interval), math.ceil(self._min_interval))
        self.upload_format = self.links.uploads[0].wire_format
        self.uploads = model_bytes(self.upload_format)  # one of each fragment
        self.merges = model_bytes(self.links.download_format)
        is_slow = not link.download_fits(relative_size("fp32"), self.sync_every)
        rounded_format = max(PRECISE_FORMAT, self.links.download_format, key=relative_size)
        late_format = rounded_format if is_slow and allows_lagging(config) else "fp32"
        self.late_join = model_bytes(late_format)
        # On the largest shard's disk, for the initial parameters, and again for each learner that lags.
        self.held_copy = self.shard_fraction * self.join if allows_lagging(config) else 0.0
        self.holds_copies_in_memory = spares_disk(self.layout.num_parameters)
        self.lagging_memory = _NUM_LAGGING_BUFFERS * self.join // len(sizes)

        members = Members(self.resolved_config)
        lag_steps = _MULTI_RANK_LAG_STEPS if num_ranks > 1 else 0
        copies_per_step = 0.0
        if site is not None and site.has_accelerators:
            budget = CopyBudget(self.layout.num_parameters, self._num_fragments, config.sync_every)
            copies_per_step = budget.copies_per_step(site.step_seconds)
        members.present = [
            Member(
                learner_id=0, incarnation="", fragments=[], apply_lag_steps=lag_steps, copies_per_step=copies_per_step
            )
        ]
        flow = Flow(self.resolved_config, members)
        flow.set_model(shapes.values())
        self._window = min(flow.window(members.present[0]), self._num_fragments)
        # A learner answers at one step boundary and applies the merge at a later one, after both transfers.
        upload_steps = link.upload * relative_size(self.upload_format)
        download_steps = link.download * relative_size(self.links.download_format)
        cycle_steps = 2 + lag_steps + (upload_steps + download_steps) / len(sizes)
        self._protocol_merges_per_step = min(self._window, flow.max_open_rounds(), len(sizes) / cycle_steps)
        if copies_per_step:
            self._protocol_merges_per_step = min(self._protocol_merges_per_step, copies_per_step)
        due = self._new_schedule()
        due.advance(0, 1, self._min_interval)
        num_first = math.ceil(min(len(sizes) / due.interval, self._protocol_merges_per_step))
        self._num_in_transit = min(max(flow.steady_window(members.present[0]), num_first), self._window)
        self._num_planned = min(round(lag_steps * len(sizes) / config.sync_every), self._num_in_transit)
        num_open = min(flow.max_open_rounds(), 2 * self._num_in_transit)
        self._open_fraction = min(math.ceil(num_open / config.syncer_shards), num_owned) / len(sizes)

    def link_steps(self, site: Site) -> LinkSteps:
        """Return how many steps a learner needs to transfer the model in bf16 while all others do so too."""
        return LinkSteps(self._model_steps(site), self._model_steps(site.downstream))

    def _model_steps(self, site: Site) -> float:
        return encoded_size(self.layout.num_parameters, "bf16") / self._bytes_per_step(site)

    def _bytes_per_step(self, site: Site) -> float:
        return PAYLOAD_FRACTION * self.available_mbit(site) * 1e6 / 8 * site.step_seconds

    @property
    def chosen_settings(self) -> dict[str, Any]:
        """The settings that `recommended` can choose and that differ from the preset's defaults."""
        implied = SyncerConfig(preset=self.config.preset)
        names = ("sync_every", "num_fragments", "syncer_shards", "wire_format")
        return {name: value for name in names if (value := getattr(self.config, name)) != getattr(implied, name)}

    @property
    def network_memory(self) -> int:
        """The part of `memory` that is used by RPC processes and by the payloads of merges in progress."""
        updates = self._open_fraction * self.uploads
        connections = self.num_learners * (updates + _CONNECTION_BYTES) + self.traffic(_NUM_SEND_BUFFERS)
        num_others = self.config.syncer_shards - 1
        upload = min(_NUM_UPLOAD_BUFFERS * self.join // self._num_fragments, MAX_HELD_BYTES)
        coordinator = max(upload - updates, 0) + num_others * (_CONNECTION_BYTES + SHARD_CHUNK_BYTES)
        other_shard = _PROCESS_BYTES + _CONNECTION_BYTES if num_others else 0
        return round(_PROCESS_BYTES + connections + max(coordinator, other_shard))

    @property
    def memory(self) -> int:
        """The peak memory of the largest syncer shard, including its RPC processes."""
        merging = self._open_fraction * self.join + self.traffic(1) + _SCRATCH_BYTES
        cache = min(self.shard_fraction * self.merges, MERGE_CACHE_BYTES)
        return round(self.shard_fraction * self.state + merging + cache) + self.network_memory + _PROCESS_BYTES

    @property
    def learner_network_memory(self) -> int:
        """The portion of `learner_memory` used by RPC processes."""
        return self.config.syncer_shards * _PROCESS_BYTES

    @property
    def learner_memory(self) -> int:
        """The peak extra host memory on rank 0, for a copy of the global parameters, transfers and RPC processes."""
        # While an update passes to the other ranks, rank 0 keeps only its correction.
        released = self._num_planned * (self.join + self.merges) // self._num_fragments
        return self._learner_memory(self._num_in_transit) - released

    @property
    def paused_learner_memory(self) -> int:
        """The peak extra host memory on rank 0 while training is paused and incoming updates accumulate."""
        return self._learner_memory(self._window)

    def _learner_memory(self, num_in_transit: int) -> int:
        received = (2 * num_in_transit + 2) * self.join
        sent = min(2 * num_in_transit, self._num_fragments) * self.uploads
        buffers = min(MAX_QUEUED_BYTES + _SCRATCH_BYTES, self.join)
        return self.join + (received + sent) // self._num_fragments + buffers + self.learner_network_memory

    @property
    def per_step(self) -> float:
        """The bytes downloaded per step in steady state."""
        return self.merges / self.sync_every

    def mbit(self, step_seconds: float) -> float:
        """Return the required download bandwidth per learner in Mbit/s."""
        return self.per_step * 8 / 1e6 / step_seconds

    def network_load(self, site: Site) -> float:
        """Return the steady-state utilization of a learner's link, in its busier direction."""
        download = self.mbit(site.step_seconds)
        upload = download * self.uploads / self.merges
        return max(upload / self.available_mbit(site), download / self.available_mbit(site.downstream))

    def available_mbit(self, site: Site) -> float:
        """Return the bandwidth per learner if each syncer shard has its own host."""
        return min(
            site.learner_mbit, min(site.syncer_mbit / site.num_learners, site.connection_mbit) / self.shard_fraction
        )

    def cpu_seconds(self, cpu: SyncerCpu) -> CpuSeconds:
        """Return the time needed to merge the updates of all learners for one fragment."""
        orthogonalizes = rule_of(self.config).orthogonalizes
        cost = cpu.cost(self.upload_format, orthogonalizes=orthogonalizes and self.num_learners > 1)
        size = self.layout.num_parameters / self._num_fragments
        journal = self.traffic(1) * _JOURNAL_SECONDS_PER_BYTE / cpu.cores
        per_update = size * cost.update + _PROTOCOL_SECONDS_PER_UPDATE
        transferred = self.num_learners * (self.uploads + self.merges) / self._num_fragments
        return CpuSeconds(
            merging=self.num_learners * per_update + size * cost.step + journal,
            transfer=transferred * _TRANSFER_SECONDS_PER_BYTE / cpu.cores,
            learner=size * cost.learner,
        )

    def cpu_load(self, site: Site) -> float:
        """Return the steady-state CPU utilization of the largest shard. It exceeds 1 if the shard is overloaded."""
        return self.merges_per_second(site) / self.max_merges_per_second(site)

    @property
    def _width(self) -> float:
        width = typical_width(self.layout.shapes.values())
        return llama_width(self.layout.num_parameters) if width == 1 else width  # A number of parameters has no shape.

    @property
    def may_whiten(self) -> bool:
        """Whether the run would be whitened if it trained from scratch."""
        return may_whiten(self.config, self._training, has_adapter=self._is_adapter) and self.num_learners > 1

    def whitening(self, cpu: SyncerCpu, step_seconds: float) -> WhiteningPlan | None:
        """Return the blocks and the interval on which a whitened run settles, or None if the syncer is too slow."""
        size = self.layout.num_parameters / self._num_fragments
        cost = cpu.cost(self.upload_format, orthogonalizes=True)
        # Transfers slow the merges down once they need more than the time that merges leave free.
        free_seconds = (1 - USABLE_SHARE) * self.sync_every * step_seconds / self._num_fragments / self.shard_fraction
        update_seconds = self.num_learners * size * cost.update + max(self.cpu_seconds(cpu).transfer - free_seconds, 0)
        # A run from scratch judges by a merge of the smallest blocks first, and then by those that it has chosen.
        block_rows, plan = self._width / block_counts(self._width)[-1], None
        for _ in range(1 + len(block_counts(self._width))):
            merge_seconds = size * (cost.step + cpu.whitening_cost(block_rows))
            times = [MergeTime(update_seconds, merge_seconds, block_rows)]
            plan = plan_whitening(
                self.resolved_config,
                times,
                self._width,
                step_seconds,
                self._min_interval,
                is_whitening=plan is not None,
            )
            block_rows = self._width / plan.num_blocks if plan else 0.0
        return plan

    def merges_per_second(self, site: Site) -> float:
        """Return the configured rate of fragment merges in steady state."""
        return self._num_fragments / self.sync_every / site.step_seconds

    def max_merges_per_second(self, site: Site) -> float:
        """Return the maximum fragment merge rate that the shards' CPUs can sustain."""
        if site.syncer_cpu is None:
            return math.inf
        return 1 / (self._protocol_seconds + self._divisible_seconds(site.syncer_cpu))

    def is_coordinator_bound(self, site: Site) -> bool:
        """Return whether the coordinator spends most of its time on the protocol, which more shards cannot reduce."""
        return site.syncer_cpu is not None and self._protocol_seconds >= self._divisible_seconds(site.syncer_cpu)

    @property
    def _protocol_seconds(self) -> float:
        """The time per merge in the coordinator's event loop, which handles the updates of all shards."""
        return self.num_learners * _PROTOCOL_SECONDS_PER_UPDATE

    def _divisible_seconds(self, cpu: SyncerCpu) -> float:
        """Return the coordinator's mean time per merge for the work that is divided among the shards."""
        return self.shard_fraction * (self.cpu_seconds(cpu).syncer - self._protocol_seconds)

    def _interval_after_crashes(self, outer_step: int) -> float:
        return expected_max_interval(outer_step, self._lifetime_steps, self.num_learners)

    def _new_schedule(self) -> DueFragments:
        due = DueFragments(self.resolved_config)
        due.adapt(self.num_learners, self._training, is_adapter=self._is_adapter)
        return due

    def early_merges(self, site: Site) -> list[float]:
        """Return the number of fragment merges per step at the start of a run, until the merge interval is steady."""
        due = self._new_schedule()
        limit = self._max_merges_per_step(site)
        counts: list[float] = []
        # A run learns only gradually how often its learners crash.
        min_steps = REMEMBERED_STEPS if self.sync_every < self.config.sync_every else 0
        while True:
            due.max_interval = self._interval_after_crashes(len(counts) + 1)
            due.advance(len(counts), len(counts) + 1, self._min_interval)
            if due.interval >= self._max_interval and len(counts) >= min_steps:
                return counts
            counts.append(min(self._num_fragments / due.interval, limit))

    def num_merges(self, site: Site, num_steps: int) -> float:
        """Return the total number of fragment merges in a run, including the extra merges at its start and end."""
        early = self.early_merges(site)[: num_steps - 1]
        steady = min(self._num_fragments / self.sync_every, self._max_merges_per_step(site))
        return sum(early) + (num_steps - 1 - len(early)) * steady + self._num_fragments

    def join_seconds(self, site: Site) -> float:
        """Estimate how long one learner takes to download the model while the others train."""
        mbit = self.available_mbit(replace(site.downstream, num_learners=1))
        return self.late_join * 8 / (PAYLOAD_FRACTION * mbit * 1e6) + 2 * site.round_trip_seconds

    def _max_merges_per_step(self, site: Site) -> float:
        link_limit = self._num_fragments / self.sync_every * PAYLOAD_FRACTION / self.network_load(site)
        cpu_limit = self.max_merges_per_second(site) * site.step_seconds
        latency_limit = self.merges_per_second_in_flight(site) * site.step_seconds
        return min(self._protocol_merges_per_step, link_limit, cpu_limit, latency_limit)

    def merges_per_second_in_flight(self, site: Site) -> float:
        """Return the maximum fragment merge rate allowed by the flow control window and the round-trip time."""
        return self._window / site.round_trip_seconds if site.round_trip_seconds else math.inf

    def traffic(self, num_merges: float) -> float:
        """Return the bytes that each learner downloads for ``num_merges`` fragment merges."""
        return num_merges * self.merges / self._num_fragments

    def tape(self, site: Site, num_steps: int) -> float:
        """Estimate the size of a run's event tape in bytes."""
        per_merge = _TAPE_BYTES_PER_MERGE + self.num_learners * _TAPE_BYTES_PER_UPDATE
        data_reports = num_steps * self.num_learners * _TAPE_BYTES_PER_LEARNER_STEP
        joins = self.num_learners * self._num_fragments * _TAPE_BYTES_PER_DOWNLOAD
        written = joins + self.num_merges(site, num_steps) * per_merge + data_reports
        return min(written, PART_BYTES + _TAPE_COMPRESSION * written)

    def shard_disk(self, step_seconds: float, early_merges: Sequence[float] = (), *, finishes: bool = False) -> float:
        """Estimate the peak disk use of the largest shard's checkpoints and journals. See `disk` for arguments."""
        num_kept = num_kept_checkpoints(self.config)
        num_journals = min(self.config.keep_checkpoints, _NUM_JOURNALS)
        num_steps = num_journals * self._steps_per_checkpoint(step_seconds)
        early = early_merges[: int(num_steps)]
        journals = min(
            self.traffic(sum(early)) + (num_steps - len(early)) * self.per_step,
            num_journals * self._max_journal_bytes,
        )
        last_merges = 0 if finishes else self.merges  # the smaller final checkpoint leaves room for them
        return self.shard_fraction * ((num_kept + 1) * self.checkpoint + journals + last_merges) + self.held_copy

    def disk(self, step_seconds: float, early_merges: Sequence[float] = (), *, finishes: bool = False) -> float:
        """Estimate the peak disk use of syncer shard 0, including the final full checkpoint and the exported model.

        Args:
            step_seconds: The duration of a step.
            early_merges: The number of merges per step at the start of the run, as returned by `early_merges`.
            finishes: Whether to assume that the run finishes without being stopped. Such a run needs less space,
                because its final checkpoint stores the parameters only once, and because it does not have to keep
                the full checkpoint that a sharded run resumes from.
        """
        own = self.shard_fraction * self.checkpoint
        if finishes:
            # The oldest checkpoint is deleted before the model is exported, so the export can use its space.
            last = self.checkpoint - self.join + max(self.join - own, 0)
        else:
            fallback = self.checkpoint if self.config.syncer_shards > 1 else 0
            last = self.checkpoint + fallback + self.join  # with the previous export
        at_end = self.shard_disk(step_seconds, early_merges) - own + last
        return max(at_end, self.shard_disk(step_seconds, early_merges, finishes=True))

    def recommended_disk(self) -> int:
        """Return the disk space to rent. With less than `disk`, the run keeps fewer checkpoints to roll back to."""
        return recommended_disk_bytes(self.layout, self.resolved_config, COORDINATOR)

    def required_disk(self, shard_index: int) -> int:
        """Return the free disk space without which a syncer shard refuses to start a run."""
        return required_disk_bytes(self.layout, self.resolved_config, shard_index)

    def disk_bytes_per_second(self, step_seconds: float) -> tuple[float, float]:
        """Return the mean write rates of the largest shard's journal and checkpoints.

        The checkpoint rate is an upper bound, because it ignores the time that it takes to write a checkpoint.
        """
        scale = self.shard_fraction / step_seconds
        return scale * self.per_step, scale * self.checkpoint * self._checkpoints_per_step(step_seconds)

    def _checkpoints_per_step(self, step_seconds: float) -> float:
        """Return the rate of the regular checkpoints, plus those for ``save_every``, evaluations and the mirror."""
        config = self.config
        mirror_steps = config.mirror_every_seconds / step_seconds if config.mirror else None
        intervals = [steps for steps in (config.save_every, config.eval_every, mirror_steps) if steps]
        regular = self._steps_per_checkpoint(step_seconds)
        # Any checkpoint postpones the next regular one.
        if regular < min(intervals, default=math.inf):
            intervals.append(regular)
        return sum(1 / steps for steps in intervals)

    @property
    def _max_journal_bytes(self) -> float:
        """The size of all shards' journals when the coordinator's starts a checkpoint."""
        num_owned = self.shard_fraction * self.layout.num_parameters
        return max_journal_bytes(num_owned, is_long=allows_long_journal(self.config)) / self.shard_fraction

    def _steps_per_checkpoint(self, step_seconds: float) -> float:
        seconds = checkpoint_pause_seconds(self.config, 0.0, self.shard_fraction * self.layout.num_parameters)
        until_journal_is_full = self._max_journal_bytes / self.per_step
        return min(seconds / step_seconds, until_journal_is_full)

    def initial_upload_seconds(self, site: Site, *, is_bf16: bool) -> float:
        """Return the time in which one learner uploads a base model that the syncer cannot get by itself."""
        mbit = min(site.learner_mbit, site.syncer_mbit, site.connection_mbit)
        return self.join * (4 if is_bf16 else 8) / (mbit * 1e6)

    def seconds_to_first_merge(self, site: Site) -> float:
        """Estimate the time until the first merge, including the initial model upload, one step and a round trip."""
        upload = self.initial_upload_seconds(site, is_bf16=False)
        merge = site.seconds(self.uploads / self._num_fragments) + site.downstream.seconds(self.traffic(1))
        return upload + site.step_seconds + merge + 2 * site.round_trip_seconds


def recommended(
    shapes: Mapping[str, Sequence[int]], given: Mapping[str, Any], site: Site, num_ranks: int = 1
) -> SyncerConfig:
    """Recommend values for the settings that the user did not specify.

    The run adapts to its links by itself. The syncer is split into enough shards to fit in memory, and so that its own
    link does not force int2 or a longer interval. If its CPU is too slow, this function adds shards for as long as that
    helps, and then increases H.

    Raises:
        ConfigError: A setting is invalid, or the syncer does not fit in memory with any number of shards.
    """
    given = {"expected_learners": site.num_learners, **with_implied_settings(given)}
    base = SyncerConfig(**given)
    # Frequent crashes shorten the merge interval, but only as far as the syncer keeps up. That is no reason to add
    # shards, so the syncer is sized for machines that never fail.
    site = replace(site, machines=Machines(up_seconds=math.inf, away_seconds=0.0))
    # All candidates have the same fragments, which are slow to build for hundreds of billions of parameters.
    layout = layout_of(base, shapes)
    num_fragments = layout.num_fragments
    most_shards = min(num_fragments, MAX_SYNCER_SHARDS)
    per_shard_mbit = min(site.syncer_mbit / site.num_learners, site.connection_mbit)
    useful_shards = min(site.learner_mbit / per_shard_mbit, most_shards)

    def needs_with(**chosen: Any) -> Needs:
        if chosen["syncer_shards"] > base.num_fragments:
            chosen["num_fragments"] = num_fragments
        return Needs(shapes, SyncerConfig(**{**chosen, **given}), site.num_learners, num_ranks, site, layout)

    is_fixed = "syncer_shards" in given
    for num_shards in [base.syncer_shards] if is_fixed else range(1, most_shards + 1):
        needs = needs_with(syncer_shards=num_shards)
        is_coarse = base.is_automatic("wire_format") and needs.upload_format == SMALLEST_FORMAT
        if not is_fixed and num_shards < useful_shards and (is_coarse or needs.links.interval > base.sync_every):
            continue
        if (excess := needs.cpu_load(site) / USABLE_SHARE) > 1:
            if not is_fixed and num_shards < most_shards and not needs.is_coordinator_bound(site):
                continue
            sync_every = math.ceil(needs.sync_every * excess)
            needs = needs_with(syncer_shards=num_shards, wire_format=needs.upload_format, sync_every=sync_every)
        if is_fixed or needs.memory <= site.syncer_memory_bytes:
            return needs.config
    raise ConfigError(
        f"Even with {most_shards} syncer shards, each needs {needs.memory / 1e9:,.1f} GB of memory, but a host has "
        f"{site.syncer_memory_bytes / 1e9:,g} GB. Raise --syncer-memory-gb or --num-fragments."
    )


def goodput(needs: Needs, site: Site, method: str) -> float:
    """Estimate goodput by simulation, as a fraction of the ideal throughput of the machines that are available.

    If ``method`` is decoupled DiLoCo, a failed learner loses its unmerged steps and downloads the model again.
    If it is elastic data-parallel training, all machines pause whenever a machine fails or rejoins.
    """
    up_seconds = site.machines.up_seconds
    away_seconds = site.machines.away_seconds
    unmerged_seconds = (needs.sync_every / 2 + needs.config.overlap_steps) * site.step_seconds
    cluster = Cluster(
        num_chips=site.num_learners,
        chips_per_slice=1,
        num_learners=site.num_learners,
        step_seconds=(site.step_seconds,),
        chip_hours_between_failures=up_seconds / 3600,
        away_seconds=away_seconds,
        restart_seconds=unmerged_seconds + needs.late_join * 8 / (needs.available_mbit(site.downstream) * 1e6),
        shrink_seconds=_RECONFIGURE_SECONDS,
        grow_seconds=_RECONFIGURE_SECONDS,
        num_sites=site.num_learners,
        line_gbits=site.learner_mbit / 1e3,
        num_parameters=needs.layout.num_parameters,
    )
    days = _NUM_SIMULATED_FAILURES * up_seconds / 86400 / site.num_learners
    config = with_given(needs.config, wire_format=needs.upload_format, sync_every=needs.sync_every)
    simulated = measure(cluster, method, config, days=days)["goodput_percent"] / 100
    return simulated * (1 + away_seconds / up_seconds) if method == ELASTIC else simulated
