"""Checks that neither the saved model nor a new process holds a buffer that a rejected or undone step has shaped."""

from collections import ChainMap
from collections.abc import Iterable

from fault_simulation.checks.applicability import Check, applies
from fault_simulation.checks.marks import expect, marked, read_buffer, surviving_merges
from fault_simulation.world import Run, World
from hf_diloco.algorithm.codec import decode
from hf_diloco.storage import events
from hf_diloco.storage.tape import read_events


def check_auxiliary(world: World, run: Run) -> None:
    tape = list(read_events(run.directory.tape))
    saved = marked(read_buffer(run.directory.model))
    starts = [start for script in run.learners.values() for start in script.starts]
    applies(Check.BUFFER_HANDED_OVER, any(start.buffer.any() for start in starts))
    if run.status().tokens.merged and not run.faults and not world.scenario.has_bad_data:
        expect(saved, "buffer: the saved model has its initial value")

    rejected = _rejected_marks(world, [*run.parent_tape, *tape]) - _overwritten_marks(run, tape)
    expect(saved.isdisjoint(rejected), f"buffer: the saved model holds the rejected steps {saved & rejected}")
    for start in starts:
        held = marked(start.buffer) & rejected
        expect(not held, f"buffer: process {start.pid} starts with the rejected steps {held}")

    for incarnation, undone in _undone_marks(world, tape).items():
        expect(saved.isdisjoint(undone), f"buffer: the saved model holds the undone steps {saved & undone}")
        for start in starts:
            held = marked(start.buffer) & undone if start.syncer_incarnation >= incarnation else set()
            expect(not held, f"buffer: process {start.pid} starts with the undone steps {held}")


def _rejected_marks(world: World, tape: list[events.Event]) -> set[int]:
    """Return the steps that were in a model with NaN, and those of other updates that led to a reset."""
    rejected = {mark for mark, step in enumerate(world.steps) if step.is_faulty}
    resetting = {event.update_id for event in tape if isinstance(event, events.Refusal) and event.start_over}
    rejected |= _marks_in(world, [key for key in world.updates if key[0] in resetting])
    return rejected - _merged_marks(world, [event for event in tape if isinstance(event, events.Round)])


def _overwritten_marks(run: Run, tape: list[events.Event]) -> set[int]:
    """Return the faulty steps of processes that outlived a syncer with `--on-arrival overwrite`, if none was rejected.

    A restarted syncer overwrites all fragments at once, which can remove NaN before any update contains it. Such steps
    stay in the buffer, like all overwritten ones, and reach the processes that start later.
    """
    if run.options["on_arrival"] != "overwrite":
        return set()
    rejected_ids = {event.learner_id for event in tape if isinstance(event, events.Refusal) and event.rejects_update}
    ids_by_pid = ChainMap(*(script.ids_by_pid for script in run.learners.values()))
    reconnected = {pid for pid, syncers in run.world.welcomed_by.items() if len(syncers) > 1}
    pids = {pid for pid in reconnected & ids_by_pid.keys() if ids_by_pid[pid] not in rejected_ids}
    return {mark for mark, step in enumerate(run.world.steps) if step.is_faulty and step.pid in pids}


def _undone_marks(world: World, tape: list[events.Event]) -> dict[int, set[int]]:
    """Return the merged steps that each rollback has undone, by the number of the syncer that followed it."""
    undone = {}
    for index, event in enumerate(tape):
        fork = event.ancestry.last("rollback") if isinstance(event, events.Recovered) and event.ancestry else None
        if fork is not None and fork.incarnation not in undone:
            before, after = surviving_merges(tape[:index], []), surviving_merges(tape[: index + 1], [])
            undone[fork.incarnation] = _merged_marks(world, before) - _merged_marks(world, after)
    return undone


def _merged_marks(world: World, merges: Iterable[events.Round]) -> set[int]:
    return _marks_in(world, [(one.update_id, merge.fragment_index) for merge in merges for one in merge.participants])


def _marks_in(world: World, keys: Iterable[tuple[str, int]]) -> set[int]:
    marks: set[int] = set()
    for key in keys:
        update, payload = world.updates[key]
        if payload.numel():
            values = decode(payload, update.wire_format, (world.scenario.fragment_size,))
            marks |= marked(values[: world.scenario.num_marks] < -0.5)
    return marks
