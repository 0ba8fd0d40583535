"""Decides which auxiliary state a learner keeps when it takes the global parameters, on joining or for a reset.

It takes the run's, because steps that the run has rejected or undone may have shaped its own. The exceptions are
tensors of which the run has no recent value. Replacing an EMA copy with its initial value would lose all of it.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.ancestry import Ancestry

# The age, in sync intervals, up to which a value is recent. Regularly sent values reach an age of about four.
_MAX_RECENT_INTERVALS = 8


class RunValues(NamedTuple):
    """Describes the run's values of the model's changing tensors."""

    changed_at: Mapping[str, int]  # Each was read at this step, which is 0 if no learner has sent it yet.
    large: Collection[str]


def kept_on_joining(
    hello: ms.Hello, request: ms.NeedAuxiliary, run: RunValues, ancestry: Ancestry, *, was_faulty: bool
) -> set[str]:
    """Return the tensors that a new process keeps from its checkpoint. None of them has NaN, which never fades.

    Args:
        hello: Its first message, after the decision on the unmerged steps in that checkpoint.
        request: Its request, which names its buffers and the run key of that checkpoint.
        run: The run's values.
        ancestry: The run's ancestry.
        was_faulty: Whether the run has ever rejected an update from a learner with its id.
    """
    buffers, run_key = request.buffers, request.checkpoint_key
    if not hello.resumed_at or ancestry.has_left_out(run_key, hello.resumed_at):
        return set()

    # It keeps its parameters too, and a rejection of those resets both.
    if hello.continues_checkpoint:
        return {*buffers, *run.changed_at}.difference(request.with_nan)
    newer = {name for name in run.large if run.changed_at[name] <= hello.resumed_at}
    never_sent = {name for name in (*buffers, *run.changed_at) if not run.changed_at.get(name)}

    # A rollback or a branch also leaves out earlier steps, if they were not merged yet at its checkpoint.
    has_forked = ancestry.knows(run_key) and not ancestry.is_current(run_key)
    kept = newer if was_faulty or has_forked else newer | never_sent
    return kept.difference(request.with_nan)


def kept_in_reset(run: RunValues, outer_step: int, sync_every: int, *, was_invalid: bool) -> set[str]:
    """Return the tensors that a reset leaves alone. There are none after an update with NaN, which never fades."""
    if was_invalid:
        return set()
    recent_after = max(outer_step - _MAX_RECENT_INTERVALS * sync_every, 0)
    return {name for name in run.large if run.changed_at[name] <= recent_after}
