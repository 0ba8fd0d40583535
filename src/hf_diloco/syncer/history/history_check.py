"""Checks that the parameters or the checkpoint of a joining learner belong to the run's history."""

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
    """Refuse a learner whose checkpoint of a lost run or of plain training is ahead of this run."""
    is_foreign = ancestry.relation(hello.run_key, hello.resumed_at) is Relation.FOREIGN
    is_plain = bool(ancestry.run_id) and not hello.run_key
    if not (is_foreign or is_plain):
        return None
    began_at = run_spec.hello.resumed_at
    outer_step = max(outer_step, began_at)  # the initial parameters may not have arrived yet
    # The checkpoints of one run differ by a few steps. One without a run key may even be from this run.
    num_tolerated_steps = 0 if is_foreign and not began_at else run_spec.config.sync_every
    if hello.resumed_at <= outer_step + num_tolerated_steps:
        return None
    source = "another run" if is_foreign else "plain training"
    origin = "from an older checkpoint" if began_at else "without a checkpoint"
    return Refused(
        reason=f"This learner resumed from step {hello.resumed_at} of {source}, but this run began {origin} "
        f"and is at step {outer_step}. To continue from the checkpoint, start the syncer with an empty "
        "--run-dir and let this learner connect first. To join this run instead, start the learner without resuming.",
        is_run_lost=True,
    )
