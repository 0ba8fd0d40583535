"""Answers the questions of the state machine about the length and the data of a run."""

from __future__ import annotations

from collections.abc import Callable

from hf_diloco.protocol.syncer.members import Member
from hf_diloco.protocol.syncer.workload import Workload
from hf_diloco.storage.run_length import Unit
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.syncer.data.distribution import Distribution
from hf_diloco.syncer.learners.measure import Measure


class RunWorkload(Workload):
    """The work of a real run. ``measure`` is a function because a ``Measure`` is built from the state machine."""

    def __init__(self, run_spec: RunSpec, data: Distribution, measure: Callable[[], Measure]) -> None:
        self._run_spec = run_spec
        self._data = data
        self._measure = measure

    @property
    def last_step(self) -> int:
        return self._run_spec.last_step

    @property
    def counts_steps(self) -> bool:
        return self._run_spec.length.unit is Unit.STEPS

    @property
    def counts_epochs(self) -> bool:
        return self._run_spec.length.unit is Unit.EPOCHS

    def share_left(self, member: Member, now: float) -> float:
        if self.counts_epochs:
            return self._data.share_left(member.learner_id)
        return 1 - self._measure().share(now)

    def share_of_step(self, member: Member) -> float:
        return self._measure().share_of_step(member)

    def shares_data(self, member: Member, other: Member) -> bool:
        # Nothing is known about data that the learners sample by themselves.
        return self._data.num_datasets == 0 or self._data.is_shared(member, other)
