"""Checks that the parameters or the checkpoint of a joining learner belong to the run's history."""

from __future__ import annotations

from hf_diloco.protocol.ancestry import Ancestry, Relation
from hf_diloco.protocol.messages import Hello, Refused
from hf_diloco.storage.run_spec import RunSpec


def refusal_of_running(hello: Hello, ancestry: Ancestry, newest_step: int) -> Refused | None:
    """Refuse a learner that reconnects with parameters from which the run cannot continue.

    Args:
        hello: The learner's first message.
        ancestry: The run's ancestry.
        newest_step: The step of the newest merge that the run has, or knows that it has lost.
    """
    held = [version for version in hello.held if version.incarnation]
    if not held:
        return None
    if ancestry.relation(hello.run_key, hello.global_step) in (Relation.PARENT, Relation.FOREIGN):
        return Refused(
            reason=f"This learner has trained another run to step {hello.global_step}. Start the syncer with that "
            "run's --run-dir or --mirror, or begin a new run with a command that resumes from the learner's "
            "checkpoint.",
            is_run_lost=True,
        )
    if (rollback := ancestry.last("rollback")) and min(held).incarnation < rollback.incarnation:
        return Refused(
            reason="The run was rolled back while this learner was running. Restart the "
            "learner to continue from the run's parameters."
        )
    if restore := ancestry.last("restore"):  # the lost host kept merging after its last upload
        held = [version for version in held if version.incarnation >= restore.incarnation]
    if (step := max((version.outer_step for version in held), default=0)) > newest_step:
        return Refused(
            reason=f"This learner has parameters from step {step}, but the syncer's run is only at step {newest_step}. "
            "Restart the learner to continue from there, or start the syncer with the --run-dir that has the newer "
            "parameters."
        )
    return None


def refusal_of_checkpoint(hello: Hello, ancestry: Ancestry, run_spec: RunSpec, outer_step: int) -> Refused | None:
    """Refuse a learner whose checkpoint may be the only copy of a lost run, if this run began from scratch."""
    if run_spec.hello.resumed_at or not _steps_ahead(hello, ancestry, outer_step):
        return None
    return Refused(
        reason=f"This learner resumed from step {hello.resumed_at} of another run, but this run began without a "
        f"checkpoint and is at step {outer_step}. To continue from the checkpoint, start the syncer with an empty "
        "--run-dir and let this learner connect first. To join this run instead, start the learner without resuming.",
        is_run_lost=True,
    )


def checkpoint_warning(
    learner_id: int, hello: Hello, ancestry: Ancestry, run_spec: RunSpec, outer_step: int
) -> str | None:
    """Return a warning if the run began from a checkpoint that is much older than this learner's."""
    outer_step = max(outer_step, run_spec.hello.resumed_at)  # the initial parameters may not have arrived yet
    if _steps_ahead(hello, ancestry, outer_step) <= run_spec.config.sync_every:
        return None
    return (
        f"Learner {learner_id} resumed from step {hello.resumed_at} of another run, but continues from this run's "
        f"parameters of step {outer_step}. To continue from its checkpoint instead, start a new run and let this "
        "learner connect first."
    )


def _steps_ahead(hello: Hello, ancestry: Ancestry, outer_step: int) -> int:
    is_foreign = ancestry.relation(hello.run_key, hello.resumed_at) is Relation.FOREIGN
    return max(hello.resumed_at - outer_step, 0) if is_foreign else 0
