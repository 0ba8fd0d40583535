"""Uploads what a script has written into the final model. See :mod:`hf_diloco.syncer.learners.amendments`."""

import logging
from collections.abc import Mapping

import torch.distributed as dist
from torch import Tensor

from hf_diloco.core.packing import is_finite
from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.learner.leader import Leader
from hf_diloco.processes import lifecycle
from hf_diloco.processes.target import NOT_ATTACHABLE

logger = logging.getLogger(__name__)


class LastEdits:
    """Amends the run's model, for both Trainer and loops. Create it on all ranks, before the script can edit a shape.

    Attributes:
        must_raise: Whether an edit is lost, and no guard can fail the learner after its script has ended.
    """

    def __init__(self, member: Membership) -> None:
        self.must_raise = False
        self._member = member
        self._link = member.learner.reports if isinstance(member.learner, Leader) else None
        self._shapes = {name: stored.shape for name, stored in member.parameters.run_tensors().items()}

    @property
    def are_expected(self) -> bool:
        """Whether this rank has asked the syncer to wait for :meth:`upload`."""
        return self._link is not None and self._link.expects_amendment

    def expect(self) -> None:
        """Make the syncer wait for :meth:`upload` or :meth:`cancel` when the learner has finished."""
        if self._link is not None:
            self._link.expects_amendment = True

    def cancel(self) -> None:
        """Tell a syncer that is still waiting that there are no edits."""
        if self._link is not None and self.are_expected:
            self._link.amend({}, self._member.shutdown.interrupted)

    def upload(self, values: Mapping[str, Tensor]) -> None:
        """Send the tensors that rank 0 has read. If a finite one is not saved, the learner fails. Call on all ranks."""
        member = self._member
        if self._link is not None:
            finite = {name: one for name, one in values.items() if is_finite(one)}
            usable = {name: one for name, one in finite.items() if one.shape == self._shapes.get(name)}
            saved = usable if self._link.amend(usable, member.shutdown.interrupted) else {}
            if unsaved := values.keys() - saved.keys():
                self._report(min(unsaved), is_lost=not unsaved.isdisjoint(finite))
        if dist.is_initialized():  # Trainer's `on_train_end` may destroy the process group.
            member.learner.wait_for_leader()
            self.must_raise = any(member.data.gather(self.must_raise))

    def _report(self, name: str, *, is_lost: bool) -> None:
        problem = (
            f"The script has changed {name!r} at the last step, but the syncer has not confirmed that it is saved, so "
            "RUN_DIR/model may lack the change. Use the model that the script saves."
        )
        logger.warning("%s %s", self._member, problem)
        if is_lost:
            lifecycle.report_incomplete(problem, NOT_ATTACHABLE)
            self.must_raise = not lifecycle.is_guarded()
