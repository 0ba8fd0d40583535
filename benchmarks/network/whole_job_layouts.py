"""The layouts and the results of the whole-job benchmarks. All times are in steps of one machine."""

from dataclasses import dataclass
from typing import NamedTuple

from hf_diloco import SyncerConfig
from hf_diloco.tools.simulate.job_time import job_seconds
from hf_diloco.tools.simulate.plan import Needs, Site

DOWNLOAD_FACTOR = 5  # how much faster a home downloads than it uploads


class Preemption(NamedTuple):
    """The absence of the last learner, which returns with the base model."""

    at_share: float  # of the time that one machine needs
    notice_steps: int
    away_steps: int


class Layout(NamedTuple):
    """Where the machines are, and when each learner calls `train()`."""

    starts: tuple[int, ...]
    is_syncer_at_home: bool = False  # beside the first learner, so the others download at its upload rate
    waits_for_all: bool = False
    preemption: Preemption | None = None
    num_steps: int = 600


LAYOUTS = {
    "cloud": Layout((0, 0)),
    "homes": Layout((0, 30), is_syncer_at_home=True),
    "together": Layout((0, 0), is_syncer_at_home=True, waits_for_all=True),
    "four": Layout((0, 30, 60, 90), preemption=Preemption(1 / 8, notice_steps=10, away_steps=30), num_steps=2400),
    "single": Layout((0,)),
}


def planned_steps(layout: Layout, upload_steps: float, num_parameters: int, num_fragments: int) -> float:
    """Return the time that `hf-diloco plan` expects. It knows neither the times of starts nor preemptions."""
    mbit = 16e-6 * num_parameters / upload_steps
    rates = {"learner_mbit": mbit, "learner_download_mbit": DOWNLOAD_FACTOR * mbit, "syncer_mbit": 1e9}
    site = Site(num_learners=len(layout.starts), step_seconds=1.0, **rates)
    needs = Needs({"all": (num_parameters,)}, SyncerConfig(num_fragments=num_fragments), site.num_learners, site=site)
    shape = {"is_syncer_at_home": layout.is_syncer_at_home, "others_join_late": any(layout.starts)}
    return job_seconds(needs, site, layout.num_steps, **shape)


class Stay(NamedTuple):
    """The life of one learner process, in steps since the first call of `train()`."""

    learner_id: int
    num_steps: int
    called_at: float
    first_step_at: float | None
    last_step_at: float | None
    returned_at: float

    def __str__(self) -> str:
        who = f"learner {self.learner_id} from {self.called_at:.0f}"
        if self.first_step_at is None or self.last_step_at is None:
            return f"{who}: waiting {self.returned_at - self.called_at:.0f}, and no step"
        return (
            f"{who}: starting {self.first_step_at - self.called_at:.0f}, "
            f"training {self.last_step_at - self.first_step_at:.0f} ({self.num_steps} steps), "
            f"finishing {self.returned_at - self.last_step_at:.0f}"
        )


@dataclass
class Outcome:
    """The times of one job."""

    alone: float  # what one machine needs
    written_at: float
    stays: list[Stay]
    planned: float

    @property
    def plan_error(self) -> float:
        return self.planned / self.written_at - 1

    @property
    def speedup(self) -> float:
        return self.alone / self.written_at

    @property
    def return_speedup(self) -> float:
        return self.alone / max(stay.returned_at for stay in self.stays)

    def __str__(self) -> str:
        summary = (
            f"the model is written at {self.written_at:.0f} instead of {self.alone:.0f}. The speedup is "
            f"{self.speedup:.2f}, and {self.return_speedup:.2f} until every train() has returned."
        )
        plan = f"plan expects {self.planned:.0f} ({self.plan_error:+.0%})"
        return "\n  ".join([summary, *map(str, self.stays), plan])
