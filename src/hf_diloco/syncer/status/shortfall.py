"""Says what a finished run lacks, and how to make up for it. ``completeness.py`` decides that."""

import math
from collections.abc import Sequence

from hf_diloco.storage.resume_command import RunCommands
from hf_diloco.storage.status_file import Status
from hf_diloco.syncer.status.completeness import Shortfall, assess
from hf_diloco.syncer.status.scores import describe_score, has_stopped_improving, saved_by_script

_MAX_LISTED_IDS = 16


def name_learners(learner_ids: Sequence[int]) -> str:
    """Name one or more learners at the start of a sentence."""
    return f"Learner{'s' * (len(learner_ids) > 1)} {', '.join(map(str, learner_ids))}"


def left_out_lines(status: Status) -> list[str]:
    """Name the data that a finished run has left out."""
    if (left_out := assess(status).left_out) is None:
        return []
    lines = []
    if left_out.partitions:
        lines.append(
            f"The run left out data in {len(left_out.partitions):,} of {status.num_partitions:,} partitions of "
            "shard_dataset, for lack of a learner."
        )
    if left_out.num_unseen_sites:
        lines.append(
            f"The run left out {left_out.num_unseen_sites:,} of its expected learners, which never joined. Each of the "
            "others has declared its data as its own."
        )
    for row in left_out.sites:
        counts = "{:,} of its {:,} steps".format(*row.own_steps or ())
        lines.append(f"Part of the data of learner {row.learner_id} was left out: the run ended after {counts}.")
    for dataset in sorted(left_out.datasets, key=lambda one: one.learner_ids):
        readers = name_learners(dataset.learner_ids).lower()
        if dataset.num_trained and dataset.num_unread:
            counts = f"{dataset.num_unread:,} of {dataset.num_unread + dataset.num_trained:,}"
            lines.append(f"Part of the dataset of {readers} was left out: {counts} {dataset.unit} were not merged.")
        else:
            lines.append(f"The dataset of {readers} was left out: none of its examples were merged.")
    return lines


def left_out_remedy(status: Status, commands: RunCommands) -> str:
    """Give the commands that train the data which a finished run has left out, or return "" if there is none."""
    if (left_out := assess(status).left_out) is None:
        return ""
    if left_out.num_unseen_sites:  # The others could connect first again, so an extension might miss them too.
        return (
            "The model lacks any data that only those learners have. To train on it, start a new run with a "
            "--start-timeout-seconds in which all learners can connect."
        )
    length = "--total-tokens" if status.total_tokens else "the script's number of steps (max_steps) or epochs"
    preparation = "" if status.total_epochs else f"raise {length}, and then "
    instruction = commands.instruction(commands.extend())
    remedy = f"The model lacks the data that was left out. To train on it, {preparation}{instruction}."
    if unread := left_out.partitions:
        ids = ", ".join(map(str, unread[:_MAX_LISTED_IDS])) + (" and so on" if len(unread) > _MAX_LISTED_IDS else "")
        remedy += f" Start a learner for every partition, including those with these ids: {ids}."
    readers = {learner_id for dataset in left_out.datasets for learner_id in dataset.learner_ids}
    if status.num_partitions:
        readers.update(row.learner_id for row in status.learners if row.learner_id % status.num_partitions in unread)
    evicted = [row.learner_id for row in status.learners if row.evicted and row.learner_id in readers]
    if evicted:
        readmissions = ", ".join(f"`{commands.readmit(learner_id)}`" for learner_id in evicted)
        remedy += f" Before that, admit those that were evicted: {readmissions}."
    return remedy


def wrong_model_lines(status: Status, commands: RunCommands) -> list[str]:
    """Say why the model of a finished run is not the one that its script would give, and how to get that one."""
    found, instruction = assess(status), commands.instruction(commands.extend())
    lines = []
    if best := status.missing_best:
        lines.append(
            f"{commands.run_dir / 'model'} lacks the exact weights of the best model. {saved_by_script(best)} Use that "
            f"checkpoint. To upload it from there, {instruction}."
        )
    if rival := found.undecided_rival:
        lines.append(
            f"{commands.run_dir / 'model'} holds the final model, whose score has not arrived. It may be worse than "
            f"the best evaluated one: {describe_score(rival)}. To evaluate it and keep the better one, {instruction}."
        )
    if found.is_unrepaired:
        percent = math.ceil(100 * status.num_repair_steps / status.outer_step)
        lines.append(
            "The run has ended too soon after averaging models that were long apart. To repair the model, train about "
            f"{percent}% longer: raise the length unless the run ended early, and then {instruction}."
        )
    return lines


def shortfall_lines(status: Status, commands: RunCommands, interrupted: Sequence[int] = ()) -> list[str]:
    """Say why a finished run is short, by how much, and which command trains the rest."""
    found = assess(status, interrupted)
    if (shortfall := found.shortfall) is None:
        return []
    if shortfall.has_ended_early and has_stopped_improving(status):
        return ["The script stopped the training early, after its best evaluation."]
    causes = describe_causes(status, shortfall)
    # Datasets that were left out have their own remedy.
    if not shortfall.share or (status.total_epochs and found.left_out):
        return causes
    remedy = f"To train the rest, {commands.instruction(commands.extend())}."
    if found.num_make_up_steps:
        total_steps = status.outer_step + found.num_make_up_steps
        remedy = (
            f"To make up for it, {commands.instruction(commands.extend(total_steps))}. If the script sets its own "
            f"number of steps, first raise that (max_steps) to {total_steps}."
        )
    return [*causes, f"{shortfall.share:.1%} of the planned training is missing. {remedy}"]


def describe_causes(status: Status, shortfall: Shortfall) -> list[str]:
    """Give one sentence for each reason why a run is short."""
    causes = [_describe_early_end(status)] if shortfall.has_ended_early else []
    if shortfall.learner_ids:
        learners = name_learners(shortfall.learner_ids)
        causes.append(f"{learners} missed steps, so the run trained on fewer tokens than planned.")
    if shortfall.has_lost_tokens:
        causes.append("Progress was lost, so the run trained on fewer tokens than planned.")
    return causes


def _describe_early_end(status: Status) -> str:
    merged = ""
    if status.total_tokens:
        merged = f", with {status.tokens.merged:,.0f} of {status.total_tokens:,} tokens merged"
    elif status.recipe_steps and status.progress is not None:
        merged = f", with {status.progress:.0%} of the recipe's steps merged"
    cause = "work was lost, the data ran out or a learner stopped early. See the logs."
    if status.stopped_early:
        cause = "the script of a learner stopped early."
    return f"Training ended before the last step{merged}: {cause}"
