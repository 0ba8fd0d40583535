"""Records about a run's training that its checkpoints store. The report reads them without importing PyTorch."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from hf_diloco.protocol.messages import WeightsId
from hf_diloco.storage import events


class Evaluation(NamedTuple):
    """One evaluation of the global model during training."""

    outer_step: int
    loss: float
    score: float  # selects the best evaluation; lower is better
    digests: tuple[str, ...] = ()  # of the fragments, if the model was saved at the end or at a stop
    stage: str = ""  # see `messages.Score`
    weights: WeightsId | None = None


def of_stage(evaluations: Sequence[Evaluation], stage: str | None = None) -> list[Evaluation]:
    """Return the evaluations of a stage, by default of the latest one. Those of an unknown stage are included."""
    if stage is None and evaluations:
        stage = evaluations[-1].stage
    return [one for one in evaluations if one.stage in (stage, "")]


def lowest_loss(evaluations: Sequence[Evaluation]) -> Evaluation | None:
    """Return the evaluation of the latest stage with the lowest finite loss, if there is one."""
    finite = [one for one in of_stage(evaluations) if math.isfinite(one.loss)]
    return min(finite, key=lambda one: one.loss, default=None)


class Workload(NamedTuple):
    """Totals over all merged updates, from which the number of tokens that a run plans to train is estimated."""

    first_step: int  # at which the run began
    num_steps: int = 0
    num_tokens: int = 0
    max_participants: int = 0  # in one merge


@dataclass
class FormatCounts:
    """The numbers of merged updates and of published merges, by wire format. They are empty before format 9."""

    uploads: dict[str, int] = field(default_factory=dict)
    downloads: dict[str, int] = field(default_factory=dict)

    def add(self, merge: events.Round) -> None:
        """Count the formats of a merge."""
        uploads = [update.wire_format for update in merge.participants if update.wire_format]
        if not uploads:
            return
        for name in uploads:
            self.uploads[name] = self.uploads.get(name, 0) + 1
        # A merge records no formats if both directions have used the same one.
        download = merge.formats.download if merge.formats else uploads[0]
        self.downloads[download] = self.downloads.get(download, 0) + 1
