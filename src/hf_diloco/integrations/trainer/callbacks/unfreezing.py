"""Keeps training the parameters that a callback has unfrozen, although a new process has missed that event.

A callback may freeze layers when training begins, and unfreeze them at an exact epoch. A process that joins later
repeats only the first half. Learners therefore tell the run what their scripts unfreeze, and a new process does the
same once it has caught up. If a script freezes parameters again, it keeps choosing them, so the run forgets them all.
"""

import logging

from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.integrations.shared.setup.rank_store import is_first_rank
from hf_diloco.learner.leader import Leader

logger = logging.getLogger(__name__)


class Unfreezing:
    """Follows ``requires_grad`` of the model's parameters during one ``train()`` call."""

    def __init__(self, member: Membership) -> None:
        self._member = member
        self._parameters = member.parameters.named
        self._unfrozen = set(member.learner.unfrozen_names)
        self._frozen: set[str] | None = None  # after the previous step
        self._has_frozen_again = False

    def after_step(self) -> None:
        """Look at what the callbacks have done. Call this on all ranks, once they have seen the steps they missed."""
        if self._frozen is None:
            self._restore()
        previous, self._frozen = self._frozen, self._frozen_names()
        if previous is None or previous == self._frozen or self._has_frozen_again:
            return
        self._unfrozen |= previous - self._frozen
        self._has_frozen_again = bool(self._unfrozen and self._frozen - previous)
        if self._unfrozen and isinstance(self._member.learner, Leader):
            self._member.learner.reports.report_unfrozen(() if self._has_frozen_again else sorted(self._unfrozen))

    def _frozen_names(self) -> set[str]:
        return {name for name, parameter in self._parameters.items() if not parameter.requires_grad}

    def _restore(self) -> None:
        names = sorted(self._unfrozen & self._frozen_names())
        for name in names:
            self._parameters[name].requires_grad_(True)
        if names and is_first_rank():
            text = "%s unfreezes %d parameters (the first: %r), as the script did before this process joined the run."
            logger.warning(text, self._member, len(names), names[0])
