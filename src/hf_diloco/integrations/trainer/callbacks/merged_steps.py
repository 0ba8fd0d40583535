"""Finds the parts of the global model that lack a step, because each fragment is merged at a step of its own."""

from collections import defaultdict

from hf_diloco.core.fragments import Fragment
from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.learner.leader import Leader
from hf_diloco.learner.model.stored import Rows


class MergedSteps:
    """Knows up to which of the ``skipped`` steps of Trainer each fragment was merged. Use it on all ranks."""

    def __init__(self, member: Membership, skipped: range) -> None:
        self._member = member
        self._first_count = max(skipped.stop, skipped.start + member.num_missed_steps)
        self._first_global_step = member.learner.global_step
        self._counts_per_global_step = (self._first_count - skipped.start) / max(member.num_missed_steps, 1)
        self._last_merges = self._read()

    def update(self) -> None:
        """Follow new merges, unless only this process contributes to them. Other learners bring the skipped steps."""
        if self._member.has_peers():
            self._last_merges = self._read()

    def rows_without(self, step: int) -> dict[str, list[Rows]]:
        """Return the rows of each tensor that were last merged before the step that begins at the count ``step``."""
        rows = defaultdict(list)
        for fragment, outer_step in self._last_merges:
            count = self._first_count + (outer_step - self._first_global_step) * self._counts_per_global_step
            if count <= step:
                for piece in fragment.slices:
                    rows[piece.name].append(Rows(piece.first_row, piece.last_row))
        return dict(rows)

    def _read(self) -> list[tuple[Fragment, int]]:
        learner = self._member.learner
        last_merges = learner.last_merges if isinstance(learner, Leader) else []
        return list(self._member.data.gather(last_merges)[0])
