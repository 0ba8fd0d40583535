"""Configuration of a simulated cluster."""

import math
from dataclasses import dataclass

from hf_diloco.core.settings import WIRE_FORMATS, SyncerConfig, require, setting
from hf_diloco.errors import ConfigError, Setting

METHODS = ("data-parallel", "elastic data-parallel", "synchronous DiLoCo", "streaming DiLoCo", "decoupled DiLoCo")
DATA_PARALLEL, ELASTIC, SYNCHRONOUS, STREAMING, DECOUPLED = METHODS

_NUM_BLOCKS = 36  # data-parallel training overlaps one block's all-reduce with the next block's backward pass
_BACKWARD = 2 / 3  # the backward pass's fraction of a step
_MIN_STEPS_BETWEEN_FAILURES = 0.01  # across all chips


@dataclass(frozen=True, kw_only=True)
class Cluster:
    """A cluster's machines, failure rates and network. Invalid values raise ``ConfigError``."""

    num_chips: int = setting(16384, "Total number of accelerators.")
    chips_per_slice: int = setting(8, "Accelerators that fail together, such as a node. Leftover chips are unused.")
    num_learners: int = setting(8, "Number of learners (M) that share the slices.")
    step_seconds: tuple[float, ...] = setting(
        (1.0,), "Step time of each learner, as in 1:1.2. A shorter list is repeated."
    )
    hours_between_slowdowns: float = setting(math.inf, "Mean time between temporary slowdowns of a learner.")
    slowdown: float = setting(1.5, "Factor by which a slowdown lengthens a step.")
    slowdown_seconds: float = setting(600.0, "Mean duration of a slowdown.")
    chip_hours_between_failures: float = setting(
        50_700, "Mean time between failures of one accelerator. The default is from Llama 3 on 16,384 H100s."
    )
    elastic: bool = setting(
        False, "Whether a learner continues without a failed slice, instead of restarting with a spare."
    )
    away_seconds: float = setting(600.0, "Mean time to repair a slice.")
    shrink_seconds: float = setting(30.0, "Pause of an elastic learner after it loses slices.")
    grow_seconds: float = setting(30.0, "Pause of an elastic learner after it regains slices.")
    restart_seconds: float = setting(300.0, "Time to restart a non-elastic learner.")
    num_scavenged_learners: int = setting(0, "Additional learners that are available for part of each day.")
    scavenged_hours: float = setting(12.0, "Hours per day that the additional learners are available.")
    num_sites: int = setting(1, "Number of sites that host the learners. Each scavenged learner adds one.")
    line_gbits: float = setting(math.inf, "Bandwidth of each site in Gbit/s.")
    num_parameters: float = setting(8e9, "Number of model parameters. It affects only the network traffic.")

    def __post_init__(self) -> None:
        for name in ("num_chips", "chips_per_slice", "num_learners", "num_sites"):
            require(self, name, getattr(self, name) >= 1, "at least 1")
        for name in ("shrink_seconds", "grow_seconds", "restart_seconds", "num_scavenged_learners"):
            require(self, name, 0 <= getattr(self, name) < math.inf, "at least 0, and finite")
        for name in ("chip_hours_between_failures", "hours_between_slowdowns", "away_seconds", "slowdown_seconds",
                     "line_gbits", "num_parameters"):  # fmt: skip
            require(self, name, getattr(self, name) > 0, "above 0")
        require(self, "slowdown", 1 <= self.slowdown < math.inf, "at least 1, and finite")
        in_range = self.step_seconds != () and all(1e-9 <= seconds < math.inf for seconds in self.step_seconds)
        require(self, "step_seconds", in_range, "at least 1e-9, and finite")
        max_learners = self.num_learners + self.num_scavenged_learners
        require(
            self,
            "step_seconds",
            len(self.step_seconds) <= max_learners,
            f"at most {max_learners}, one for each learner",
        )
        require(self, "scavenged_hours", 0 < self.scavenged_hours < 24, "above 0 and below 24")
        seconds_between_failures = 3600 * self.chip_hours_between_failures / self.num_chips
        if seconds_between_failures < _MIN_STEPS_BETWEEN_FAILURES * min(self.step_seconds):
            raise ConfigError(
                Setting("chip_hours_between_failures", self.chip_hours_between_failures),
                f" means a failure every {seconds_between_failures:.2g} s with {self.num_chips:,} chips, so no step "
                "completes. Pass the time between two failures of one chip, in hours.",
            )
        if self.num_learners > self.num_slices:
            raise ConfigError(
                Setting("num_learners", self.num_learners),
                f", but {self.num_chips:,} chips in slices of {self.chips_per_slice:,} are {self.num_slices} slices, "
                "and each learner needs one. Use fewer learners or smaller slices.",
            )

    @property
    def num_slices(self) -> int:
        """The number of complete slices (groups of chips that fail together), not counting temporary learners."""
        return self.num_chips // self.chips_per_slice

    @property
    def events_per_day(self) -> float:
        """The expected number of failures and slowdowns, to which the cost of a simulation is proportional."""
        num_failures = self.num_chips / self.chip_hours_between_failures
        return 24 * (num_failures + self.num_learners / self.hours_between_slowdowns)

    def transfer_seconds(self, num_values: float, wire_format: str) -> float:
        """Return the time to send ``num_values`` values over a site's network link."""
        values_in_block, bytes_of_block = WIRE_FORMATS[wire_format]
        return 8e-9 * num_values * bytes_of_block / values_in_block / self.line_gbits

    def stall_seconds(self, method: str, config: SyncerConfig, *, num_sites: int, step_seconds: float) -> float:
        """Return the time per step spent waiting for a ring all-reduce across sites."""
        if method == DECOUPLED or num_sites == 1:
            return 0.0
        ring_factor = 2 * (num_sites - 1) / num_sites
        if method in (DATA_PARALLEL, ELASTIC):
            seconds = ring_factor * self.transfer_seconds(self.num_parameters, "bf16")
            return max(seconds - _BACKWARD * (1 - 1 / _NUM_BLOCKS) * step_seconds, seconds / _NUM_BLOCKS)
        seconds = ring_factor * self.transfer_seconds(self.num_parameters, config.wire_format)
        num_hidden = min(config.overlap_steps * config.num_fragments, config.sync_every) if method == STREAMING else 0
        return max(seconds - num_hidden * step_seconds, 0.0) / config.sync_every
