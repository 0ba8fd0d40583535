"""Saves a learner's progress when the run rejects it."""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from hf_diloco.errors import DiLoCoError
from hf_diloco.integrations.shared.membership import Membership

logger = logging.getLogger(__name__)


@contextmanager
def saving_on_failure(member: Membership, save: Callable[[], str | None] | None) -> Iterator[None]:
    """Call ``save`` before an error of the run ends training, because this learner may hold the only current model.

    Only errors that all ranks raise at the same step qualify, since saving can be a collective.
    """
    try:
        yield
    except DiLoCoError:
        if member.learner.has_failed and save is not None:
            try:
                path = save()
            except Exception:  # the run's error explains more, and sets the exit code
                logger.exception("%s cannot continue, and could not save a checkpoint", member)
            else:
                what = "no checkpoint is saved" if path is None else f"its checkpoint is saved in {path}"
                logger.warning("%s cannot continue; %s", member, what)
        raise
