"""Decides whether a finished run has trained less than was planned, and says how to make up for it."""

import math
from collections.abc import Sequence
from typing import NamedTuple

from hf_diloco.protocol.discard_reason import DiscardReason
from hf_diloco.protocol.schedule import LENGTH_TOLERANCE
from hf_diloco.storage.resume_command import RunCommands
from hf_diloco.storage.status_file import Status
from hf_diloco.syncer.status.findings import has_failed, left_out_lines, unread_partitions, was_long_absent
from hf_diloco.syncer.status.scores import (
    describe_score,
    has_stopped_improving,
    saved_by_script,
    selected_score,
    undecided_rival,
)

# Losses below this share of the planned tokens do not explain a shortfall.
_TOLERATED_LOSS = 0.01
_MAX_LISTED_IDS = 16


class Shortfall(NamedTuple):
    """What a finished run lacks.

    Attributes:
        share: The missing share of the planned training, or 0 if it is unknown.
        causes: One sentence for each cause.
        has_ended_early: Whether the run is short of its length, so that reopening it trains the rest. Otherwise it has
            taken all of its steps with fewer tokens than planned, and needs more steps.
    """

    share: float
    causes: list[str]
    has_ended_early: bool


def find_shortfall(status: Status, interrupted: Sequence[int] = ()) -> Shortfall | None:
    """Decide whether a finished run is short. The summary, the report and ``--extend`` all follow this decision.

    Args:
        status: The final status.
        interrupted: Learners that a launcher saw fail. The status lacks those that failed before they connected.
    """
    if status.total_tokens:
        counts = f"{status.tokens.merged:,.0f} of {status.total_tokens:,} tokens"
        return _of_merged_work(status, status.tokens.merged / status.total_tokens, counts)
    if status.recipe_steps and status.progress is not None:
        if status.recipe_step == status.recipe_steps and status.progress >= 1 - LENGTH_TOLERANCE:
            return None
        return _of_merged_work(status, status.progress, f"{status.progress:.0%} of the recipe's steps")

    causes = []
    has_ended_early = status.outer_step < (status.total_steps or 0)
    # The last step of a run by epochs is only an estimate.
    if status.total_epochs and status.stopped_early:
        has_ended_early = any(dataset.num_unread for dataset in status.coverage)
    if has_ended_early:
        causes.append(f"Training ended before the last step: {_cause_of_early_end(status)}")
    share = 1.0 if status.progress is None else status.progress
    if status.tokens_planned:
        share = status.tokens.merged / status.tokens_planned
    if status.learners and all(row.own_steps and not has_failed(row) for row in status.learners):
        share = _share_of_sites(status)

    # In a run by epochs, the others take over lost work. A learner that is merely slow does not make a run short.
    may_lack_tokens = not status.tokens_planned or share < 1 - LENGTH_TOLERANCE
    if may_lack_tokens and not status.total_epochs:
        learner_ids = sorted({*interrupted, *interrupted_learners(status)})
        if learner_ids and not has_ended_early:
            causes.append(
                f"{name_learners(learner_ids)} missed steps, so the run trained on fewer tokens than planned."
            )
        elif _has_lost_planned_tokens(status):
            causes.append("Progress was lost, so the run trained on fewer tokens than planned.")
    return Shortfall(max(1 - share, 0.0), causes, has_ended_early) if causes else None


def _share_of_sites(status: Status) -> float:
    """Return the merged share of the sites' own steps. Their sizes differ, so the run's last step does not tell it."""
    counts = [(*row.own_steps, row.missed_steps) for row in status.learners if row.own_steps]
    return sum(min(done - missed, planned) for done, planned, missed in counts) / sum(one[1] for one in counts)


def is_incomplete(status: Status) -> bool:
    """Return whether the model of a finished run lacks data, steps or buffers, or is not the selected one."""
    if status.state != "finished":
        return False
    # A script that stops early has chosen to leave out the rest.
    lacks_training = (_was_cut_short(status) or bool(left_out_lines(status))) and not status.stopped_early
    has_missed_examples = status.overlap is not None and status.overlap.has_missed_examples
    has_wrong_weights = status.outdated_tensors or status.missing_best or undecided_rival(status)
    return lacks_training or has_missed_examples or bool(has_wrong_weights) or _is_unrepaired(status)


def _is_unrepaired(status: Status) -> bool:
    """Return whether a run has ended before it was expected to, and its result is an average that is too recent.

    The run only averages models if it expects enough steps to repair that, but this number is an estimate.
    """
    return status.num_repair_steps > 0 and not selected_score(status)


def wrong_model_lines(status: Status, commands: RunCommands) -> list[str]:
    """Say why the model of a finished run is not the one that its script would give, and how to get that one."""
    instruction = commands.instruction(commands.extend())
    lines = []
    if best := status.missing_best:
        lines.append(
            f"{commands.run_dir / 'model'} lacks the exact weights of the best model. {saved_by_script(best)} Use that "
            f"checkpoint. To upload it from there, {instruction}."
        )
    if rival := undecided_rival(status):
        lines.append(
            f"{commands.run_dir / 'model'} holds the final model, whose score has not arrived. It may be worse than "
            f"the best evaluated one: {describe_score(rival)}. To evaluate it and keep the better one, {instruction}."
        )
    if _is_unrepaired(status):
        percent = math.ceil(100 * status.num_repair_steps / status.outer_step)
        lines.append(
            "The run has ended too soon after averaging models that were long apart. To repair the model, train about "
            f"{percent}% longer: raise the length unless the run ended early, and then {instruction}."
        )
    return lines


def _was_cut_short(status: Status) -> bool:
    """Return whether a run is clearly short, and its scripts alone would have trained more.

    A loop that ends before its last step, as with a ``break`` or at the end of its stream, does so on one machine too.
    It only explains the shortfall if no learner and little work were lost.
    """
    shortfall = find_shortfall(status)
    if shortfall is None:
        return False
    num_lost = _num_lost_by_failures(status)
    has_lost_work = num_lost > LENGTH_TOLERANCE * (status.tokens.merged + status.tokens.lost)
    if not shortfall.has_ended_early:
        has_missed_data = any(was_long_absent(row, status) for row in status.learners)
        return (has_lost_work or has_missed_data) and shortfall.share > LENGTH_TOLERANCE
    has_lost_learner = any(map(has_failed, status.learners))
    if has_lost_learner and status.total_epochs and any(dataset.num_unread for dataset in status.coverage):
        return True
    # The share of the shortfall would also count the tokens that a slow or small site was never going to train.
    if status.progress is None or status.progress >= 1 - LENGTH_TOLERANCE:
        return False
    # The final merges have the number after the last step.
    has_taken_all_steps = status.outer_step > (status.recipe_total_steps or math.inf)
    has_overwritten_work = num_lost < status.tokens.lost
    return has_lost_learner or has_lost_work or (has_taken_all_steps and not has_overwritten_work)


def _of_merged_work(status: Status, share: float, counts: str) -> Shortfall | None:
    """Judge a run whose length counts merged work. It may end slightly short, unless a script has cut it off."""
    if share >= (1 if status.stopped_early else 1 - LENGTH_TOLERANCE):
        return None
    cause = f"Training ended before the last step, with {counts} merged: {_cause_of_early_end(status)}"
    return Shortfall(1 - share, [cause], has_ended_early=True)


def _cause_of_early_end(status: Status) -> str:
    if status.stopped_early:
        return "the script of a learner stopped early."
    return "work was lost, the data ran out or a learner stopped early. See the logs."


def _has_lost_planned_tokens(status: Status) -> bool:
    planned = status.tokens_planned
    return planned is not None and _num_lost_by_failures(status) > _TOLERATED_LOSS * planned


def _num_lost_by_failures(status: Status) -> float:
    # The settings ask for these losses.
    overwritten = sum(row.tokens_lost_by_reason.get(DiscardReason.OVERWRITTEN.value, 0) for row in status.learners)
    return status.tokens.lost - overwritten


def interrupted_learners(status: Status) -> list[int]:
    """Return the learners of a finished run that restarted, were away for a while, were evicted, or did not return."""
    return [row.learner_id for row in status.learners if row.restarts or row.has_missed_steps or has_failed(row)]


def name_learners(learner_ids: Sequence[int]) -> str:
    """Name one or more learners at the start of a sentence."""
    return f"Learner{'s' * (len(learner_ids) > 1)} {', '.join(map(str, learner_ids))}"


def num_make_up_steps(status: Status, shortfall: Shortfall) -> int:
    """Return the steps beyond its length that a run needs in order to train its planned tokens."""
    if shortfall.has_ended_early or not status.total_steps:
        return 0
    return math.ceil(round(shortfall.share * status.total_steps, 6))


def shortfall_lines(status: Status, commands: RunCommands, interrupted: Sequence[int] = ()) -> list[str]:
    """Say why a finished run is short, by how much, and which command trains the rest. See :func:`find_shortfall`."""
    if (shortfall := find_shortfall(status, interrupted)) is None:
        return []
    if shortfall.has_ended_early and has_stopped_improving(status):
        return ["The script stopped the training early, after its best evaluation."]
    # Datasets that were left out have their own remedy.
    if not shortfall.share or (status.total_epochs and left_out_lines(status)):
        return shortfall.causes
    remedy = f"To train the rest, {commands.instruction(commands.extend())}."
    if num_steps := num_make_up_steps(status, shortfall):
        total_steps = status.outer_step + num_steps
        remedy = (
            f"To make up for it, {commands.instruction(commands.extend(total_steps))}. If the script sets its own "
            f"number of steps, first raise that (max_steps) to {total_steps}."
        )
    return [*shortfall.causes, f"{shortfall.share:.1%} of the planned training is missing. {remedy}"]


def left_out_remedy(status: Status, commands: RunCommands) -> str:
    """Give the commands that train the datasets which a finished run has left out."""
    if status.num_missing_sites:  # The others could connect first again, so an extension might miss them too.
        return (
            "The model lacks any data that only those learners have. To train on it, start a new run with a "
            "--start-timeout-seconds in which all learners can connect."
        )
    length = "--total-tokens" if status.total_tokens else "the script's number of steps (max_steps) or epochs"
    preparation = "" if status.total_epochs else f"raise {length}, and then "
    instruction = commands.instruction(commands.extend())
    remedy = f"The model lacks the data that was left out. To train on it, {preparation}{instruction}."
    if unread := unread_partitions(status):
        ids = ", ".join(map(str, unread[:_MAX_LISTED_IDS])) + (" and so on" if len(unread) > _MAX_LISTED_IDS else "")
        remedy += f" Start a learner for every partition, including those with these ids: {ids}."
    incomplete = [dataset for dataset in status.coverage if dataset.num_unread or not dataset.num_trained]
    readers = {learner_id for dataset in incomplete for learner_id in dataset.learner_ids}
    if status.num_partitions:
        readers.update(row.learner_id for row in status.learners if row.learner_id % status.num_partitions in unread)
    evicted = [row.learner_id for row in status.learners if row.evicted and row.learner_id in readers]
    if evicted:
        readmissions = ", ".join(f"`{commands.readmit(learner_id)}`" for learner_id in evicted)
        remedy += f" Before that, admit those that were evicted: {readmissions}."
    return remedy
