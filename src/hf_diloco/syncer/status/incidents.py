"""Names what went wrong while nobody watched a run. The summary and the report both show these lines."""

from hf_diloco.protocol.discard_reason import DiscardReason
from hf_diloco.protocol.step_scale import StepScale
from hf_diloco.storage.resume_command import RunCommands
from hf_diloco.storage.status_file import Divergence, LastingSpike, Status

_MAX_LISTED = 8


def incident_lines(status: Status, commands: RunCommands) -> list[str]:
    """Describe bad batches, faulty and hung learners, restores, lasting spikes of the loss and a divergence."""
    lines = [f"Skipped {batch}" for batch in status.skipped_batches]
    if lines:
        lines.append(f"All bad data is listed in {commands.run_dir / 'quarantine.jsonl'}")
    lines += [*_fault_lines(status, commands), *_restore_lines(status)]
    if status.lasting_spike:
        lines += _spike_lines(status.lasting_spike, "the spike", commands, status.step_scale)
    if status.later_spike:
        lines += _spike_lines(status.later_spike, "this later spike", commands, status.step_scale)
    if status.divergence:
        lines += [str(status.divergence), _divergence_remedy(status.divergence, commands)]
    lines += status.script_results.warnings
    # Errors and reasons come from other machines, and must not control the terminal.
    return ["".join(letter if letter.isprintable() else " " for letter in line) for line in lines]


def _fault_lines(status: Status, commands: RunCommands) -> list[str]:
    lines = [
        f"Learner {learner_id} was evicted: {reason}. To let it join again, run `{commands.readmit(learner_id)}`."
        for learner_id, reason in status.evictions
    ]
    for row in status.learners:
        if row.resets and not (row.evicted or status.divergence):
            times = "once" if row.resets == 1 else f"{row.resets:,} times"
            lines.append(f"Learner {row.learner_id} was reset {times}, because of bad data or a fault of its own.")
        if row.hung or row.tokens_lost_by_reason.get(DiscardReason.HUNG.value):
            lines.append(f"Learner {row.learner_id} hung, so the run stopped waiting for it. See its log.")
    if len(lines) > _MAX_LISTED:
        lines[_MAX_LISTED:] = [
            f"The status lists {len(lines) - _MAX_LISTED:,} more that hung, or were evicted or reset."
        ]
    return lines


def _divergence_remedy(divergence: Divergence, commands: RunCommands) -> str:
    advice = "Lower the learning rate, for example with --lr-scale 0.25, and check the data for NaN."
    if divergence.sound_step is None:
        return f"{advice} No checkpoint from before the divergence is left, so start a new run if the model is damaged."
    step = divergence.sound_step
    instruction = commands.instruction(commands.roll_back(step))
    return f"{advice} The last sound checkpoint is that of step {step:,}. With that option, {instruction}."


def _restore_lines(status: Status) -> list[str]:
    if not status.restored_steps:
        return []
    num_restores = len(status.restored_steps)
    times = "" if num_restores == 1 else f" {num_restores:,} times, most recently"
    step = status.step_scale.step(status.restored_steps[-1])
    return [
        f"The run was restored from its mirror{times} at step {step:,}. Any later merges were lost with the syncer's "
        "disk."
    ]


def _spike_lines(spike: LastingSpike, name: str, commands: RunCommands, scale: StepScale) -> list[str]:
    finding = (
        f"The training loss spiked from {spike.usual_loss:.3g} to {spike.loss:.3g} after step "
        f"{scale.step(spike.last_usual_step):,}, and has not recovered. Unless the data has become harder, the model "
        "is damaged."
    )
    if spike.checkpoint_step is None:
        return [finding, f"No checkpoint from before {name} is left."]
    command = commands.roll_back(scale.step(spike.checkpoint_step), is_repeated=spike.repeats_rollback)
    return [
        finding,
        f"To undo {name}, {commands.instruction(command)}. To keep it from recurring, you can add --skip-data or "
        "--lr-scale 0.5.",
    ]
