"""Decides what becomes of the unmerged steps in a joining learner's checkpoint. See ``protocol.saved_work``.

A checkpoint cannot be merged if the script does not load it, if its sharding or data has changed, or if the run has
since trained more steps than the checkpoint would add. Its tokens then count as lost, and both terminals give the
reason for any loss of more than two merge intervals. If the checkpoint was merged or its loss was reported, the learner
keeps a copy of it in `_gone-back/` in its output directory.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from hf_diloco.protocol.ancestry import Ancestry
from hf_diloco.protocol.messages import Hello
from hf_diloco.protocol.saved_work import SavedWork, Work
from hf_diloco.protocol.syncer.ending.stages import RunPhase
from hf_diloco.protocol.syncer.membership.member_states import Connection
from hf_diloco.protocol.syncer.view import RoundsView
from hf_diloco.syncer.status.accounting import Account

_USUAL_LOSS_INTERVALS = 2  # any crash can lose the steps of this many merge intervals, which are only counted


class Decision(NamedTuple):
    """The fate of a checkpoint's steps."""

    saved: SavedWork | None = None  # set if its tokens belong in the learner's account
    accounted: tuple[Work, ...] = ()  # set if the learner continues the process that saved it; see `CheckpointAhead`
    warning: str = ""  # set if unusually many steps are lost


def decide_on_checkpoint(
    hello: Hello,
    account: Account,
    rounds: RoundsView,
    ancestry: Ancestry,
    merged: Sequence[Mapping[int, str]],
    num_data_records: int,
) -> Decision:
    """Compare a learner's checkpoint with what the run has received from the process that saved it.

    Args:
        hello: The learner's first message.
        account: Its token counts before this message.
        rounds: The state of the protocol.
        ancestry: The run's ancestry.
        merged: By fragment, the id of each learner's last merged update.
        num_data_records: The number of data records that the learner's last process has reported.
    """
    saved = hello.saved_work
    if saved is None:
        if hello.held or not ancestry.is_current(hello.run_key):
            return Decision()
        reason = "it does not record which of its steps were merged"
        return Decision(warning=_warning(account, rounds, hello.resumed_at - rounds.outer_step, reason))
    if not ancestry.is_current(saved.run_key):
        return Decision()
    if saved.incarnation not in (account.incarnation, *account.trained):
        reason = "the run does not know the process that saved it under this learner id"
        return Decision(warning=_warning(account, rounds, saved.global_step - rounds.outer_step, reason))
    num_tokens = saved.trained.tokens - saved.tokens_overwritten - account.merged.get(saved.incarnation, 0.0)
    num_steps = round(num_tokens * saved.trained.steps / max(saved.trained.tokens, 1))
    if obstacle := _obstacle(saved, account, rounds, num_data_records, num_steps):
        return Decision(saved, warning=_warning(account, rounds, num_steps, obstacle))
    accounted = tuple(
        saved.accounted(index, _last_update_id(account.learner_id, index, rounds, merged))
        for index in range(len(saved.fragments))
    )
    return Decision(saved, accounted if min(accounted) < saved.trained else ())


def _obstacle(
    saved: SavedWork, account: Account, rounds: RoundsView, num_data_records: int, num_steps: int
) -> str | None:
    """Return why the ``num_steps`` unmerged steps of a checkpoint cannot be merged, if there is a reason."""
    member = rounds.members.get(account.learner_id)
    if rounds.phase is not RunPhase.TRAINING:
        return "the run has finished"
    if rounds.config.on_arrival != "carry":
        return "this run overwrites unmerged steps"
    if len(saved.fragments) != len(rounds.current):
        return (
            "it does not hold the local weights of an outage (a best checkpoint holds the global ones), or the script "
            "did not resume from it with the same weights, sharding and data"
        )
    if member is not None and member.connection is Connection.LEFT:
        return "the learner had left the run"
    # The counters of a process must never go back.
    has_later_steps = account.trained.get(saved.incarnation, 0) > saved.trained.tokens
    if account.incarnation != saved.incarnation or has_later_steps or num_data_records > saved.num_data_records:
        return "the learner has been connected since it was saved"
    if rounds.outer_step - saved.global_step > num_steps:
        return "the run has trained more steps since it was saved, so it would set the model back"
    return None


def _last_update_id(learner_id: int, index: int, rounds: RoundsView, merged: Sequence[Mapping[int, str]]) -> str:
    """Return the id of the learner's last update that a fragment includes, or will include when its round closes."""
    waiting = rounds.waiting_update(learner_id, index)
    return waiting.update_id if waiting else merged[index].get(learner_id, "")


def _warning(account: Account, rounds: RoundsView, num_steps: int, reason: str) -> str:
    if num_steps <= _USUAL_LOSS_INTERVALS * max(rounds.config.sync_every, rounds.effective_sync_every):
        return ""
    return (
        f"The last checkpoint of learner {account.learner_id} holds about {num_steps:,} steps that the run lacks. They "
        f"are lost, because {reason}. The learner continues from the global model."
    )
