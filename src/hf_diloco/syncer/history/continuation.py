"""Builds the base checkpoint from which a run continues after a rollback, a restore, a branch or an extension.

An ordinary checkpoint is completed by the events that follow it on the tape. A *base* checkpoint has the same weights,
but its metadata already states the result of the operation: the accounts, the data, the learners and the ancestry. Its
tape offset is the end of the tape, so no earlier event applies to it. Writing that metadata is the one atomic step that
commits the operation. The syncer then resumes as it does after any restart, and so does its successor if it dies.
"""

import itertools
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from hf_diloco.errors import ConfigError
from hf_diloco.protocol.ancestry import Ancestry, Fork
from hf_diloco.protocol.syncer.faults.setbacks import Setbacks
from hf_diloco.storage import events
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.storage.saved_run import Facts, History, SavedRun, latest_run
from hf_diloco.storage.tape_parts import whole_bytes
from hf_diloco.syncer.data.replay import replay_data
from hf_diloco.syncer.history.extension import with_length_of
from hf_diloco.syncer.status.accounting import Ledger

# Learners ignore versions below those that they hold, and the lost host may have restarted its syncer any number of
# times after its last upload. Each generation of the mirror therefore numbers its syncers in a range of its own.
_INCARNATIONS_PER_GENERATION = 1_000_000


class _Progress:
    """The accounts and the data of a checkpoint, advanced by some of the events and merges that follow it."""

    def __init__(
        self, saved: SavedRun, history: History, since: Iterable[events.Event], merges: Sequence[events.Round]
    ) -> None:
        self._saved = saved
        self.ledger = Ledger.of_checkpoint(saved, history, merges)
        self.data = replay_data(saved.run_spec.config, saved.facts.data, since, merges)

    @classmethod
    def of_weights(cls, saved: SavedRun, tape: Path) -> _Progress:
        """Count what a checkpoint's weights hold, which includes some merges from the time while it was written."""
        merges, num_events = [], 0
        for number, event in enumerate(_while_written(saved, tape), 1):
            if isinstance(event, events.Round) and saved.includes(event):
                merges.append(event)
                num_events = number
        since = itertools.islice(saved.later_events(tape), num_events)
        return cls(saved, History(), since, merges)

    def checkpoint(self) -> SavedRun:
        """Return the checkpoint with these accounts and this data."""
        return replace(self._saved, facts=self.stored_in(self._saved.facts))

    def stored_in(self, facts: Facts) -> Facts:
        """Return checkpoint metadata with these accounts and this data."""
        return self.ledger.stored_in(replace(facts, data=self.data.state, coverage=self.data.coverage()))


def with_merges(saved: SavedRun, history: History, tape: Path, merges: Sequence[events.Round]) -> SavedRun:
    """Return a checkpoint whose step, accounts and data include later ``merges``. Its weights do not."""
    counted = _Progress(saved, history, saved.later_events(tape), merges).checkpoint()
    newest = max(merge.version.outer_step for merge in merges)
    outer_step = max(saved.facts.outer_step, min(newest, saved.run_spec.last_step))
    return replace(counted, facts=replace(counted.facts, outer_step=outer_step))


def between(earlier: SavedRun, later: SavedRun, tape: Path, merges: Sequence[events.Round]) -> SavedRun:
    """Return ``later`` with the step, the accounts and the data of ``earlier`` and of its following ``merges``."""
    last = merges[-1]
    since = [*itertools.takewhile(lambda event: event != last, earlier.later_events(tape)), last]
    facts = _Progress(earlier, History().read(since), since, merges).stored_in(later.facts)
    step = min(max(merge.version.outer_step for merge in merges), facts.outer_step)
    facts = replace(
        facts,
        outer_step=step,
        global_step=step,
        final=False,
        has_stopped_early=False,
        written_for=(),
        recent_losses=earlier.facts.recent_losses,
        repaired_at=max(earlier.facts.repaired_at, *(merge.repaired_at for merge in merges)),
    )
    return replace(later, facts=facts)


def _while_written(saved: SavedRun, tape: Path) -> Iterator[events.Event]:
    """Yield the events between the start of a checkpoint and its completion, or the death of its syncer."""
    ends = (events.Checkpoint, events.Start)
    return itertools.takewhile(lambda event: not isinstance(event, ends), saved.later_events(tape))


def _as_base(saved: SavedRun, history: History, ancestry: Ancestry, tape_bytes: int) -> SavedRun:
    """Return a checkpoint that continues at ``tape_bytes``, with the learners and syncer counts of ``history``."""
    facts = replace(
        saved.facts,
        ancestry=ancestry,
        tape_bytes=tape_bytes,
        final=False,
        accounts=[{**account, "had_failed": None} for account in saved.facts.accounts],
        known_learners=sorted(history.known_learners),
        gone_learners=sorted(history.gone_learners),
        replaced_learners=tuple(sorted(history.replaced_learners)),
        incarnation=history.incarnation,
        num_restarts=history.num_restarts,
        is_running=history.is_running,
        scores=history.scores.continued(),
        setbacks=Setbacks(),
        lost_until=0,  # the ancestry decides whether a learner with earlier parameters may join
    )
    return replace(saved, facts=facts)


def _as_new_stage(saved: SavedRun) -> SavedRun:
    """Forget the recent losses, because a rise that follows from other data or a new schedule is no spike."""
    return replace(saved, facts=replace(saved.facts, recent_losses={}))


def _tape_end(directory: RunDirectory, latest: SavedRun) -> int:
    return max(whole_bytes(directory.tape) if directory.has_tape else 0, latest.facts.tape_bytes)


def _next_fork_number(history: History) -> int:
    """Return the incarnation for a new fork. It exceeds that of the last fork, even if no syncer has started since."""
    return max(history.incarnation, history.ancestry.first_incarnation) + 1


def _with_fork(ancestry: Ancestry, fork: Fork) -> Ancestry:
    return ancestry._replace(forks=(*ancestry.forks, fork))


def _out_of_fleet(saved: SavedRun) -> set[int]:
    """Return the learners that had been replaced or had left for good at a checkpoint. They count only if they return.

    A final checkpoint is written before the last learners are released, so it does not list those as gone.
    """
    return {*saved.facts.replaced_learners, *saved.facts.gone_learners}


def rolled_back(directory: RunDirectory, latest: SavedRun, target: SavedRun, *, skips_data: bool) -> SavedRun:
    """Return the base that undoes everything after ``target``.

    The run keeps its current length, which is the one that the scripts of its learners ask for. All learners must
    restart, so it expects none, unless it needs the readers of its datasets to complete their epochs.

    Raises:
        ConfigError: ``skips_data`` is set, but the syncer does not distribute the run's data.
    """
    if skips_data and target.run_spec.hello.data is None:
        raise ConfigError("--skip-data needs a run whose data the syncer distributes. Roll back without it.")
    history = latest.history_in(directory)
    reached = _Progress(latest, history, latest.later_events(directory.tape), history.merges)
    kept = _Progress.of_weights(target, directory.tape)
    kept.ledger.keep_losses_of(reached.ledger)
    if skips_data:
        kept.data.skip_until(reached.data.state)
    fork = Fork(
        "rollback",
        history.ancestry.run_id,
        target.facts.outer_step,
        _next_fork_number(history),
        tokens_merged=kept.ledger.tokens_merged,
        tokens_undone=max(reached.ledger.tokens_merged - kept.ledger.tokens_merged, 0),
    )
    readers = set(kept.data.state.readers) if target.run_spec.num_epochs else set()
    replaced = _out_of_fleet(target)
    history = replace(history, known_learners=readers, gone_learners=set(), replaced_learners=replaced)
    # The last merges of a run, and those made while the checkpoint was written, can be later than its step.
    newest_step = max(fork.outer_step, *(version.outer_step for version in target.versions))
    history.scores = latest.catalog(history).scores.rolled_back(newest_step, target.facts.scores)
    base = kept.checkpoint().with_spec(with_length_of(target.run_spec, latest.run_spec))
    return _as_base(base, history, _with_fork(history.ancestry, fork), _tape_end(directory, latest))


def restored(directory: RunDirectory, saved: SavedRun, generation: int) -> SavedRun:
    """Return the base of a run that was downloaded from its mirror. Its learners may still be running."""
    history = saved.history_in(directory)
    merges = [merge for merge in history.merges if saved.includes(merge)]  # the mirror has no journal for the others
    kept = _Progress(saved, history, saved.later_events(directory.tape), merges)
    if generation <= (used := generation_of(history)):  # the run was restored from another mirror before
        generation += used
    incarnation = generation * _INCARNATIONS_PER_GENERATION + 1
    fork = Fork("restore", history.ancestry.run_id, saved.facts.outer_step, incarnation, kept.ledger.tokens_merged)
    ancestry = _with_fork(history.ancestry, fork)
    if history.final:  # nothing was lost, and the events that follow say how the run ended
        return replace(saved, facts=replace(saved.facts, ancestry=ancestry))
    base = _as_base(kept.checkpoint(), history, ancestry, _tape_end(directory, saved))
    return replace(base, facts=replace(base.facts, started=history.started))


def generation_of(history: History) -> int:
    """Return the generation of the mirror in whose range a run numbers its syncers, or 0 if it was never restored."""
    return history.next_incarnation // _INCARNATIONS_PER_GENERATION


def commit_restore(download: Path, generation: int) -> None:
    """Turn the checkpoint of a downloaded run into a base, before the download is moved into the run directory."""
    directory = RunDirectory(download, create=False)
    directory.upgrade()
    saved = latest_run(directory)
    assert saved is not None, "every copy in a mirror has a checkpoint"
    restored(directory, saved, generation).commit()


def branched(parent: RunDirectory, saved: SavedRun, run_id: str, tape_bytes: int) -> SavedRun:
    """Return the base of the new run ``run_id``, whose own tape ends at ``tape_bytes``. It has no scores yet."""
    kept = _Progress.of_weights(saved, parent.tape)
    kept.ledger.drop_pending()  # the parent merges those tokens
    ancestry = saved.ancestry_in(parent)
    history = History(incarnation=saved.facts.incarnation, ancestry=ancestry)
    fork = Fork(
        "branch", ancestry.run_id, saved.facts.outer_step, _next_fork_number(history), kept.ledger.tokens_merged
    )
    return _as_base(_as_new_stage(kept.checkpoint()), history, Ancestry(run_id, (*ancestry.forks, fork)), tape_bytes)


def extended(directory: RunDirectory, final: SavedRun, run_spec: RunSpec, *, has_new_data: bool = False) -> SavedRun:
    """Return the base that reopens a finished run with the length of ``run_spec``. It expects the same learners."""
    history = final.history_in(directory)
    # The accounts also have the learners from before a rollback or a branch, whose places others may have taken.
    members = history.known_learners | history.gone_learners
    learner_ids = {account["learner_id"] for account in final.facts.accounts} & members
    replaced = history.replaced_learners | _out_of_fleet(final)
    history = replace(history, known_learners=learner_ids, gone_learners=set(), replaced_learners=replaced)
    base = _as_new_stage(final.with_spec(run_spec, has_new_data=has_new_data))
    history.scores = final.catalog(history).scores  # This notes the final model's checkpoint while it is known as that.
    return _as_base(base, history, history.ancestry, _tape_end(directory, final))
