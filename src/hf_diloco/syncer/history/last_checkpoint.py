"""Settles the accounts of a run that ends or is stopped, and writes its last checkpoint."""

from hf_diloco.protocol.syncer.ending.stages import RunPhase
from hf_diloco.protocol.syncer.membership.member_states import Connection
from hf_diloco.syncer.history.checkpointing import Checkpointer
from hf_diloco.syncer.history.pending_writes import Wait, Write
from hf_diloco.syncer.merge.unrepaired import warn_if_unrepaired
from hf_diloco.syncer.run_state import RunState


def save_last(run: RunState, checkpointer: Checkpointer, wait: Wait, *, resumes: bool) -> bool:
    """Write a checkpoint with all fragments. Return False if the syncer is stopped while a shard is missing.

    If the run ``resumes`` at once, its learners have yet to deliver their buffers, and no model is judged.
    """
    run.updates.cancel_unstarted()
    wait(lambda: not run.updates.is_merging or (Write.JOURNAL in run.writes and run.tape.gives_up()))
    if run.updates.is_merging:  # The parameters in memory contain a merge that no learner has seen.
        raise run.writes.abandon()
    if (remote := checkpointer.collect()) is None:
        return False
    if run.view.phase is RunPhase.SAVING:
        run.best_upload.verify()
        run.state.reset_to_published()
        for member in run.view.members.connected():
            run.ledger.account(member.learner_id).record_end(member.standing)
        for account in run.ledger.accounts.values():
            if account.had_failed is None:  # else an earlier syncer has saved the final model
                account.had_failed = _has_failed(run, account.learner_id)
        run.ledger.end()
        if num_epochs := run.rounds.end_after_epoch():
            run.data.end_after(num_epochs)
        run.shared_progress.end(checkpointer.latest_step())
        run.shared_progress.tell_latecomers()
        has_chosen_to_stop = run.has_stopped_early and any(one.score.metric for one in run.catalog.offers)
        if not has_chosen_to_stop:
            run.data.warn_if_unread()
    scale = run.catalog.scale
    if run.shared_progress.measure.num_recipe_steps:
        scale = scale.ending(run.merged_step, run.step)
    run.overlap.measure()
    if not resumes:
        run.auxiliary.finish()
    run.score_reports.poll()
    checkpointer.write_complete(remote, scale)
    run.score_reports.poll()
    if not resumes:
        warn_if_unrepaired(run.view, run.directory, run.tape)  # after old checkpoints are deleted
    return True


def _has_failed(run: RunState, learner_id: int) -> bool:
    """Return whether a learner is evicted, or is absent although it had yet to finish."""
    if learner_id in run.evictions.reasons:
        return True
    if (member := run.view.members.get(learner_id)) is None:
        return not run.ancestry.began_as_branch  # A branch expects no learner of the original run.
    return member.connection is Connection.ABSENT and not run.view.has_finished(member)
