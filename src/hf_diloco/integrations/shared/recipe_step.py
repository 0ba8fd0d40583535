"""Lets a script read the step that the run has reached."""

from hf_diloco.integrations.shared.membership import current_membership


def recipe_step(own_step: int) -> int:
    """Return the step of your script that all learners have reached together.

    The learning rate scheduler follows the same step. Use it for whatever else a callback or a loop schedules, such as
    a curriculum or a learning rate that it sets by hand. Unlike the script's own count, it covers the whole schedule on
    every learner, and continues after a restart. It is the same on all ranks, and reading it never waits.

    The step can skip or repeat values, and go back if work is lost, so compare it with ``>=`` instead of ``==``. In a
    loop, read it after fetching a batch. It does not advance in DataLoader workers.

    Args:
        own_step: The script's own count of completed optimizer steps. It is returned while this process is not in a
            run, so that the script also works without hf-diloco's syncer.

    Example:
        ```python
        def on_step_begin(self, args, state, control, model, **kwargs):
            model.use_fake_quantization = recipe_step(state.global_step) >= 200
        ```
    """
    member = current_membership()
    if member is None:
        return own_step
    member.learner.script_rate.record_read()
    return member.position.shown_step
