"""The cases in which another machine may make a job worse on links that pay, as `docs/tuning.md` states them.

Each needs its cause on the tape. It excuses what the tape shows, up to what the machines and their links can explain.
"""

import math
from collections.abc import Collection, Iterable

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.discard_reason import DiscardReason
from hf_diloco.protocol.schedule import NEGLIGIBLE_SHARE
from hf_diloco.protocol.syncer.membership.members import IDLE_STEPS, RETURN_SECONDS
from hf_diloco.protocol.syncer.transfers.link_policy import SMALLEST_FORMAT, relative_size
from hf_diloco.protocol.wait_reason import WaitReason
from pairs.checks import TOLERANCE, Pair, excess_seconds, missing_own_work, missing_work
from pairs.jobs import Machine
from pairs.runs import Loss, Outcome, Waited

_MAX_SHARE = 0.05
# The share says little about fewer pairs, because four seeds have the same job.
_MIN_PAIRS = 100

_FOR_UPLOADS = (WaitReason.DELIVERY, WaitReason.HELD_DATA, WaitReason.FINAL_UPDATES)
_FOR_THE_REST = (*_FOR_UPLOADS, WaitReason.CONTINUATION)
_FOR_RETURNS = (WaitReason.ONLY_READER, WaitReason.RESTART)


def are_too_many(num_excused: int, num_pairs: int) -> bool:
    """Return whether exceptions have become too common."""
    return num_excused > _MAX_SHARE * max(num_pairs, _MIN_PAIRS)


def exception_for(pair: Pair, problem: str) -> str | None:
    """Return the exception that explains a problem, if there is one. Exceptions do not add up."""
    kind = problem.partition(":")[0]
    if kind in ("less work", "left out") and _was_abandoned(pair):
        return "the readers of a dataset were away for too long"
    if kind == "left out" and _outlasted_the_wait(pair):
        return "an evaluation outlasted the end's wait"
    if kind == "less work" and missing_work(pair) <= _examples_omitted_by_steps(pair):
        return "a run by steps counts steps, not work"
    if kind == "later":
        return next((name for name, seconds in _explained_seconds(pair) if excess_seconds(pair) <= seconds), None)
    return None


def _explained_seconds(pair: Pair) -> Iterable[tuple[str, float]]:
    job, extra, _, outcome = pair
    extra_id = len(job.machines)
    if outcome.merged[extra_id] and any(machine.incident for machine in job.machines):
        yield "it took over from an absent learner", _upload_seconds(pair, extra_id)
    if extra.incident is None:
        return

    is_repeated = job.unit != "steps" and extra_id in outcome.left_at
    repeat_seconds = outcome.interrupted[extra_id] / job.examples_per_second if is_repeated else 0.0
    yield "its unmerged work was repeated", repeat_seconds
    gone_at = outcome.left_at.get(extra_id, extra.incident.at_seconds + extra.incident.away_seconds)
    gone_at += SyncerConfig.link_timeout_seconds  # until then, the run counts on its work
    # A learner that stood by delivers once more, unless a slower machine completes the rest sooner.
    waits_for_the_rest = [wait for wait in outcome.waits if wait.reason in _FOR_THE_REST]
    for learner_id, machine in enumerate(job.machines):
        if _spared_at(outcome, learner_id) <= gone_at:
            seconds = min(_seconds_of(waits_for_the_rest, since=pair.without.seconds), _round_trip_seconds(machine))
            yield "the others had left the rest to it", repeat_seconds + seconds
    waited_seconds = _seconds_of(_waits(outcome, extra_id, set(WaitReason)), since=extra.incident.at_seconds)
    if extra.incident.kind != "quit":
        timeout = max(SyncerConfig().finish_wait_seconds, IDLE_STEPS * job.step_seconds)
        yield "the end waits for a silent learner", repeat_seconds + min(waited_seconds, timeout)
    if extra.incident.kind == "pause" and outcome.merged[extra_id] == outcome.trained[extra_id]:
        yield "the end waits for an evaluation", min(waited_seconds, extra.incident.away_seconds)


def _upload_seconds(pair: Pair, learner_id: int) -> float:
    """Return the wait for a learner's updates after the other run had ended, up to the time of one round trip."""
    machine = pair.job.with_machine(pair.extra).machines[learner_id]
    waited_seconds = _seconds_of(_waits(pair.with_extra, learner_id, _FOR_UPLOADS), since=pair.without.seconds)
    return min(waited_seconds, _round_trip_seconds(machine))


def _was_abandoned(pair: Pair) -> bool:
    """Return whether the run has waited in vain for a learner, and lacks only the data of such learners."""
    outcome = pair.with_extra
    overdue = {
        wait.learner_id
        for wait in outcome.waits
        if wait.reason in _FOR_RETURNS
        and wait.learner_id not in outcome.returned_at
        and wait.ended_at - outcome.left_at.get(wait.learner_id, math.inf) > RETURN_SECONDS - 1
    }
    incomplete = [dataset for dataset in outcome.coverage.values() if dataset.num_unread]
    return bool(overdue) and all(overdue.intersection(dataset.learner_ids) for dataset in incomplete)


def _outlasted_the_wait(pair: Pair) -> bool:
    """Return whether the run gave up on the pause of each reader that lacks work, after an hour if that matters."""
    outcome, machines = pair.with_extra, pair.job.with_machine(pair.extra).machines
    is_negligible = sum(outcome.trained) - sum(outcome.merged) <= NEGLIGIBLE_SHARE * sum(outcome.trained)

    def was_given_up(learner_id: int) -> bool:
        incident, waits = machines[learner_id].incident, _waits(outcome, learner_id, [WaitReason.PAUSE])
        if not (incident and waits and waits[-1].ended_at < incident.at_seconds + incident.away_seconds):
            return False
        return is_negligible or _seconds_of(waits, since=0) >= RETURN_SECONDS

    lacking = [who for who in _only_readers(outcome) if missing_own_work(outcome, who) > 0]
    return pair.job.unit != "epochs" and all(map(was_given_up, lacking))


def _only_readers(outcome: Outcome) -> list[int]:
    return [dataset.learner_ids[0] for dataset in outcome.coverage.values() if len(dataset.learner_ids) == 1]


def _examples_omitted_by_steps(pair: Pair) -> float:
    """Return what the others could not train while the extra machine used up the steps, less what that one added."""
    job, _, without, outcome = pair
    if job.unit != "steps" or not _has_merged_its_steps(pair):
        return 0.0
    num_omitted = 0.0
    for learner_id, machine in enumerate(job.machines):
        # The steps were used up this much sooner.
        seconds = max(without.trained_until[learner_id] - max(outcome.trained_until), 0)
        if machine.incident and machine.incident.at_seconds < outcome.seconds:
            seconds += machine.incident.away_seconds
        if _spared_at(outcome, learner_id) < outcome.seconds:
            seconds += min(outcome.seconds - _spared_at(outcome, learner_id), _round_trip_seconds(machine))
        num_lost = outcome.interrupted[learner_id] + _num_discarded(outcome, learner_id)
        num_omitted += min(seconds * machine.examples_per_second + num_lost, without.merged[learner_id])
    return num_omitted - outcome.merged[-1]


def _has_merged_its_steps(pair: Pair) -> bool:
    """Return whether the machines together have merged the run's steps, except for those that the run had to lose."""
    job, extra, _, outcome = pair
    num_steps = _num_discarded(outcome, len(job.machines)) / extra.batch_size
    for learner_id, machine in enumerate(job.with_machine(extra).machines):
        num_steps += (outcome.merged[learner_id] + outcome.interrupted[learner_id]) / machine.batch_size
    return num_steps >= (1 - TOLERANCE) * job.length


def _spared_at(outcome: Outcome, learner_id: int) -> float:
    """Return when a learner was first set aside, or the run first waited for its upload."""
    times = [wait.began_at for wait in _waits(outcome, learner_id, _FOR_UPLOADS)]
    times += [loss.at for loss in _losses_to_link(outcome, learner_id)]
    return min(times, default=math.inf)


def _num_discarded(outcome: Outcome, learner_id: int) -> int:
    return max((loss.num_examples for loss in _losses_to_link(outcome, learner_id)), default=0)


def _losses_to_link(outcome: Outcome, learner_id: int) -> list[Loss]:
    return [loss for loss in outcome.losses if loss.learner_id == learner_id and loss.reason is DiscardReason.SLOW_LINK]


def _waits(outcome: Outcome, learner_id: int, reasons: Collection[WaitReason]) -> list[Waited]:
    return [wait for wait in outcome.waits if wait.learner_id == learner_id and wait.reason in reasons]


def _seconds_of(waits: list[Waited], since: float) -> float:
    """Return the time after ``since`` that the waits cover. They may overlap."""
    seconds = 0.0
    for wait in sorted(waits, key=lambda wait: wait.began_at):
        seconds += max(wait.ended_at - max(wait.began_at, since), 0)
        since = max(since, wait.ended_at)
    return seconds


def _round_trip_seconds(machine: Machine) -> float:
    """Return the time that a machine needs to upload and download the compressed model."""
    return relative_size(SMALLEST_FORMAT) * (machine.upload_seconds + machine.download_seconds)
