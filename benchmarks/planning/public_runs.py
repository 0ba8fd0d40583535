"""Simulate the shapes of public low-bandwidth runs with the settings that `plan` recommends.

    python benchmarks/planning/public_runs.py [--steps 150] [--shapes INTELLECT-1 Covenant]

The real protocol runs in virtual time, and nothing is trained. A tiny stand-in model is sent over links that are slower
by the same factor, and flow control sees the real model's size. Step times are spread over 5 %, and each step and
transfer varies by another 5 %. The syncer's own bandwidth and CPU are unlimited.

The "long join" adds a learner to a run whose links need four merge intervals to download the model in fp32.
"""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from torch import Tensor

from hf_diloco.cli.options import as_flags
from hf_diloco.protocol import messages as ms
from hf_diloco.simulate.plan import Needs, Site, recommended
from hf_diloco.simulate.virtual_run import Speed, VirtualLearner, VirtualRun

sys.path.insert(0, str(Path(__file__).parents[1] / "network"))
from whole_job_virtual import StandIn

_FRAGMENT_SIZE = 128  # one block of the compressed wire formats
_ROUND_TRIP_SECONDS, _SPREAD = 0.1, 0.05


@dataclass(frozen=True)
class Shape:
    """The size of a run, and the link of each learner."""

    num_parameters: int
    num_learners: int
    step_seconds: float
    upload_mbps: float
    download_mbps: float

    @property
    def site(self) -> Site:
        return Site(
            num_learners=self.num_learners, step_seconds=self.step_seconds, learner_mbit=self.upload_mbps,
            syncer_mbit=10_000, syncer_memory_bytes=256e9, round_trip_seconds=_ROUND_TRIP_SECONDS,
            learner_download_mbit=self.download_mbps,
        )  # fmt: skip

    def needs(self, **given: Any) -> Needs:
        shapes = {"all": (self.num_parameters,)}
        return Needs(shapes, recommended(shapes, given, self.site), self.num_learners, site=self.site)

    def speeds(self) -> list[Speed]:
        rates = {
            "bytes_per_second": self.download_mbps * 1e6 / 8,
            "upload_bytes_per_second": self.upload_mbps * 1e6 / 8,
        }
        slowdowns = (1 + _SPREAD * index / (self.num_learners - 1) for index in range(self.num_learners))
        return [
            Speed(
                step_seconds=self.step_seconds * slowdown, link_seconds=_ROUND_TRIP_SECONDS / 2, jitter=_SPREAD, **rates
            )
            for slowdown in slowdowns
        ]


SHAPES = {
    "INTELLECT-1": Shape(10 * 10**9, 14, 23.0, 500, 500),
    "Covenant": Shape(72 * 10**9, 20, 40.0, 110, 500),
}
LONG_JOIN = Shape(7 * 10**9, 3, 20.0, 116, 116)


class ScaledRun(VirtualRun):
    """A virtual run whose transfers take as long as those of the planned model."""

    def __init__(self, needs: Needs, speeds: list[Speed]) -> None:
        self._layout = layout = needs.layout
        self.models = [StandIn(layout.num_fragments, _FRAGMENT_SIZE) for _ in speeds]
        self.tokens_merged = 0.0
        self.began_at: dict[int, float] = {}  # by learner
        self.join_bytes: Counter[int] = Counter()  # by learner, before its first step
        self._scale = scale = _FRAGMENT_SIZE * layout.num_fragments / layout.num_parameters
        scaled = [
            replace(
                speed,
                bytes_per_second=speed.bytes_per_second * scale,
                upload_bytes_per_second=speed.upload_bytes_per_second * scale,
            )
            for speed in speeds
        ]
        super().__init__(replace(needs.config, num_fragments=layout.num_fragments), self.models, scaled, self._count)

    @property
    def merged_share(self) -> float:
        return self.tokens_merged / sum(process.tokens for process in self.processes)

    def receive(self, learner: VirtualLearner, message: ms.Message, payload: Tensor | None) -> None:
        if isinstance(message, ms.Hello):  # flow control takes the size of the model from this message
            message = replace(message, shapes=tuple(self._layout.shapes.items()))
        elif isinstance(message, ms.Stamped):  # so the measurements of the link must be of that size too
            message = replace(message, stamp=self._full_size(message.stamp))
        super().receive(learner, message, payload)

    def _full_size(self, stamp: ms.Stamp) -> ms.Stamp:
        download, last = stamp.download_seconds_per_byte, stamp.last_payload
        return stamp._replace(
            num_bytes=round(stamp.num_bytes / self._scale),
            download_seconds_per_byte=download and download * self._scale,
            last_payload=last and (last[0], round(last[1] / self._scale)),
        )

    def send(self, learner_ids: list[int], message: ms.Message, payload: Tensor | None = None) -> None:
        if isinstance(message, ms.Start):
            self.began_at |= dict.fromkeys(learner_ids, self.now)
        elif isinstance(message, ms.Publication):
            for learner_id in set(learner_ids) - self.began_at.keys():
                self.join_bytes[learner_id] += round(payload.nbytes / self._scale)
        super().send(learner_ids, message, payload)

    def _count(self, kind: str, **fields: Any) -> None:
        if kind == "round":
            self.tokens_merged += sum(one["tokens"] for one in fields["participants"]) / self._layout.num_fragments


def simulate(name: str, num_steps: int) -> bool:
    shape = SHAPES[name]
    needs = shape.needs(total_steps=num_steps)
    run = ScaledRun(needs, shape.speeds())
    run.run()
    num_merges = run.participants.total()
    print(
        f"{name} ({' '.join([needs.upload_format, *as_flags(needs.chosen_settings)])}): "
        f"{100 * run.merged_share:.1f} % of the tokens merged, "
        f"{sum(run.participants.elements()) / num_merges:.1f} of {shape.num_learners} learners per merge, "
        f"interval {num_steps * needs.layout.num_fragments / num_merges:.1f} steps "
        f"(planned {needs.mean_interval(shape.site, num_steps):.1f})"
    )
    return run.merged_share >= 0.99


def simulate_long_join() -> bool:
    shape, late = LONG_JOIN, LONG_JOIN.num_learners - 1
    needs = shape.needs(total_steps=400, sync_every=24, expected_learners=late)
    interval_seconds = needs.sync_every * shape.step_seconds
    joins_at = 2 * interval_seconds
    run = ScaledRun(needs, shape.speeds())
    run.crash(late, joins_at)
    run.run()
    seconds = run.began_at[late] - joins_at
    num_downloads = run.join_bytes[late] / needs.late_join
    print(
        f"long join: {seconds / interval_seconds:.1f} intervals, {num_downloads:.2f} of the planned download, "
        f"{100 * run.merged_share:.1f} % of the tokens merged"
    )
    return seconds <= needs.late_join * 8 / 1e6 / shape.download_mbps / 0.8


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=150)
    parser.add_argument("--shapes", nargs="*", choices=SHAPES, default=list(SHAPES))
    options = parser.parse_args()
    sys.exit(not all([simulate_long_join(), *(simulate(name, options.steps) for name in options.shapes)]))


if __name__ == "__main__":
    main()
