"""Predicts a user's job on the run that `hf-diloco plan` recommends for it.

`benchmarks/planning/traffic.py` compares the predictions with virtual runs.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, NamedTuple

from hf_diloco.algorithm.batch_scaling import Contributor, batch_growth, divide_batch
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.schedule import TrainingSpec
from hf_diloco.tools.simulate.cluster import DECOUPLED, ELASTIC
from hf_diloco.tools.simulate.job_time import job_seconds
from hf_diloco.tools.simulate.merge_cost import SyncerCpu
from hf_diloco.tools.simulate.plan import Needs, Site, goodput, recommended
from hf_diloco.tools.simulate.syncer_size import sized_syncer

DEFAULT_DEVICE_BATCH = 8  # This is Trainer's.
EXAMPLE_NUM_STEPS = 10_000


class Efficiencies(NamedTuple):
    """The speedups at equal held-out loss, per machine, of the measured runs of one kind."""

    max_learners: int
    min_merges: int  # of each fragment
    lowest: float  # of all these runs
    highest: float  # of the grid's runs among them, which are the most like a user's, unless those are the lowest


# A job belongs to the first row that admits it. The runs are those of speedup.py and of the grid's long cells in
# benchmarks/quality, with which tests/benchmarking/test_speedup_benchmark.py compares this table.
MEASURED_EFFICIENCIES = (
    Efficiencies(max_learners=4, min_merges=45, lowest=0.62, highest=0.98),
    Efficiencies(max_learners=4, min_merges=15, lowest=0.71, highest=0.84),
    Efficiencies(max_learners=16, min_merges=45, lowest=0.63, highest=0.81),
)


@dataclass(frozen=True, kw_only=True)
class Script:
    """What a training script does on one machine.

    Attributes:
        shapes: The shapes of the trainable tensors, by name.
        num_steps: The optimizer steps that one machine needs for the whole job, if the user has stated them.
        accumulation: The batches in one of these steps, if the user has stated them.
        device_batch: The examples of a batch on one device, if the user has stated them.
        num_ranks: The processes of one machine.
        uses_muon: Whether the optimizer is Muon.
        is_adapter: Whether the trainable tensors are LoRA adapters.
    """

    shapes: Mapping[str, Sequence[int]]
    num_steps: int | None = None
    accumulation: int | None = None
    device_batch: int | None = None
    num_ranks: int = 1
    uses_muon: bool = False
    is_adapter: bool = False


class Forecast:
    """Recommends the settings for a job, and predicts the time and the traffic of a run with those settings.

    Machines are equally fast, start together, and are replaced at once when they fail.

    Args:
        script: The job.
        given: The settings that the user has chosen.
        site: The hardware, with the time that one machine needs for a whole step of the script. If it has no CPU for
            the syncer, one is chosen.

    Attributes:
        site: The hardware, with the time of a step in the run, which a recipe shortens.
        cpu: The CPU of each syncer host.
        settings: The settings of the recommended commands.
        job_steps: The steps of one machine alone. Without ``has_length``, they are only an example.
        num_steps: The steps that each learner takes in the run.
        batch_growth: The combined batch, relative to that of the recipe.
    """

    def __init__(self, script: Script, given: Mapping[str, Any], site: Site) -> None:
        self.script = script
        asked = SyncerConfig(**{"expected_learners": site.num_learners, **given})
        recipe_learners = asked.recipe_learners
        job_steps = script.num_steps or recipe_learners * (asked.total_steps or 0)
        self.has_length = job_steps > 0
        self.job_steps = job_steps or EXAMPLE_NUM_STEPS
        self.seconds_alone = self.job_steps * site.step_seconds

        accumulation = script.accumulation or 1
        num_slices = script.device_batch or DEFAULT_DEVICE_BATCH
        learners = [Contributor(1.0, part_size=1.0, num_parts=accumulation, num_slices=num_slices)] * site.num_learners
        counts = divide_batch(recipe_learners * accumulation, learners)
        self.batch_growth = batch_growth(recipe_learners * accumulation, learners, counts)
        batch_share = counts[0] / accumulation
        self._num_combined_steps = round(self.job_steps / batch_share)
        self.num_steps = math.ceil(self._num_combined_steps / site.num_learners)
        self.site = replace(site, step_seconds=site.step_seconds * batch_share)

        def needs_with(cpu: SyncerCpu, num_shards: int) -> Needs:
            settings = {**given, **({"syncer_shards": num_shards} if num_shards else {})}
            with_cpu = replace(self.site, syncer_cpu=cpu)
            return Needs(
                script.shapes,
                recommended(script.shapes, settings, with_cpu, script.num_ranks),
                site.num_learners,
                script.num_ranks,
                with_cpu,
                training=TrainingSpec(uses_muon=script.uses_muon),
                is_adapter=script.is_adapter,
            )

        if site.syncer_cpu is None:
            max_shards = 0 if "syncer_shards" in given else asked.num_fragments
            self.cpu, self.needs = sized_syncer(needs_with, self.site.step_seconds, max_shards=max_shards)
        else:
            self.cpu, self.needs = site.syncer_cpu, needs_with(site.syncer_cpu, 0)
        self.site = replace(self.site, syncer_cpu=self.cpu)
        self.settings = {**self.needs.chosen_settings, **given}

    @cached_property
    def goodput(self) -> float:
        """The share of the machines' throughput that remains after failures."""
        return goodput(self.needs, self.site, DECOUPLED)

    @cached_property
    def data_parallel_goodput(self) -> float:
        """The goodput of elastic data-parallel training on the same machines and links."""
        return goodput(self.needs, self.site, ELASTIC)

    def seconds(self, *, is_syncer_at_home: bool = False, others_join_late: bool = False) -> float:
        """Estimate the time for the job's tokens, including the work that failures cost. See `job_seconds`."""
        seconds = job_seconds(
            self.needs,
            self.site,
            self._num_combined_steps,
            is_syncer_at_home=is_syncer_at_home,
            others_join_late=others_join_late,
        )
        return seconds / self.goodput if self.goodput else math.inf

    @cached_property
    def num_intervals(self) -> float:
        """The number of times that each fragment is merged."""
        return self.needs.num_merges(self.site, self.num_steps) / self.needs.layout.num_fragments

    @property
    def upload_bytes(self) -> float:
        """The bytes that one learner and its replacements send."""
        return self.num_intervals * self.needs.uploads

    @property
    def download_bytes(self) -> float:
        """The bytes that one learner and its replacements receive."""
        seconds_per_download = max(self.site.machines.up_seconds, self.needs.join_seconds(self.site))
        num_replacements = self.seconds() / seconds_per_download
        return self.num_intervals * self.needs.merges + num_replacements * self.needs.late_join

    @property
    def total_bytes(self) -> float:
        """The bytes that all learners send and receive."""
        return self.site.num_learners * (self.upload_bytes + self.download_bytes)


def efficiency_range(num_learners: int, num_merges: float) -> Efficiencies | None:
    """Return the results of the runs that resemble a job, or ``None`` if no such run was measured."""
    for row in MEASURED_EFFICIENCIES:
        if num_learners <= row.max_learners and num_merges >= row.min_merges:
            return row
    return None
