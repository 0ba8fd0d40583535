"""Restores the global parameters on every shard when the coordinator restarts."""

import logging
from pathlib import Path
from typing import NamedTuple

from hf_diloco.errors import DiLoCoError
from hf_diloco.protocol.shards import STOPPED_WAITING
from hf_diloco.protocol.syncer.membership.roster import Recovered
from hf_diloco.storage import events
from hf_diloco.storage.global_model.state import GlobalState
from hf_diloco.storage.saved_run import SavedRun
from hf_diloco.storage.tape import Tape
from hf_diloco.syncer.history.resumption import Resumption
from hf_diloco.syncer.pump import EventPump

logger = logging.getLogger(__name__)


class Recovery(NamedTuple):
    """The result of :func:`recover`."""

    protocol: Recovered  # the state that `Rounds` resumes from
    merges: list[events.Round]  # since the checkpoint, and part of the restored parameters
    lost_until: int  # step of the newest merge that this or an earlier recovery has lost; 0 if there is none

    def norms(self) -> list[list[float]]:
        """Return the update norms in :attr:`merges`, normalized per inner step and grouped by fragment."""
        norms: list[list[float]] = [[] for _ in self.protocol.held]
        for merge in self.merges:
            norms[merge.fragment_index] += [update.norm / update.steps for update in merge.participants]
        return norms


def recover(
    saved: SavedRun, resumption: Resumption, journal: Path, state: GlobalState, pump: EventPump, tape: Tape
) -> Recovery:
    """Restore the latest global parameters on all shards after a restart, blocking until every shard is ready.

    Raises ``DiLoCoError`` if the checkpoint is unreadable or the syncer is stopped while waiting for a shard.
    """
    history, incarnation = resumption.history, resumption.incarnation
    merges, lost = saved.restore(state, history, journal)
    shards = pump.shards
    shards.checkpoint = saved.checkpoint.path
    shards.begin(saved.run_spec, state, is_resuming=True)
    pump.wait(lambda: tape.stopping.is_set() or not shards.unrestored)
    if shards.unrestored:
        tape.record(events.Finish(merges=saved.facts.num_merges + len(merges), stopped=True), durable=True)
        raise DiLoCoError(f"{STOPPED_WAITING}: {', '.join(map(str, shards.unrestored))}. The run can be resumed.")
    checkpointed, lost_by_shards = shards.adopt_restored(state)
    resumption.confirm(tape, state.versions)
    merges = [merge for merge in merges if merge.version <= state.versions[merge.fragment_index]]
    lost += lost_by_shards
    protocol = Recovered(
        held=list(state.versions),
        merged=[dict(merged) for merged in state.merged],
        known_learners=history.known_learners,
        gone_learners=history.gone_learners,
        replaced_learners=history.replaced_learners,
        started=history.started,
        ended=history.ended,
        repaired_at=max([saved.facts.repaired_at, *(merge.repaired_at for merge in merges)]),
    )
    fragments = [
        events.RecoveredFragment(
            adopted=state.versions[index], digest=state.digests[index], checkpoint=checkpointed.get(index, version)
        )
        for index, version in enumerate(saved.versions)
    ]
    step = min(max(version.outer_step for version in state.versions), saved.run_spec.last_step)
    tokens = sum(update.tokens for merge in lost for update in merge.participants) / state.layout.num_fragments
    lost_until = max([history.lost_until, *(merge.version.outer_step for merge in lost)])
    tape.record(
        events.Recovered(
            incarnation=incarnation,
            outer_step=step,
            fragments=fragments,
            merges=len(merges),
            merges_lost=len(lost),
            tokens_lost=tokens,
            lost_until=lost_until,
            ancestry=history.ancestry,
            step=saved.facts.scale.step(step),
        ),
        durable=True,  # the new versions must be on the tape before any learner holds them
    )
    for index in range(state.layout.num_fragments):
        state.stamp(index, incarnation)
    shards.serve_resumed()
    logger.info("[syncer] Resumed from %s and %d later merges.", saved.checkpoint.path, len(merges))
    if lost:
        tape.warn(
            f"Lost {len(lost)} merges ({tokens:,.0f} tokens) because their journal entries are missing or damaged. "
            "This happens after a power failure, or if the directory was copied during the run. The run resumes "
            "without them."
        )
    return Recovery(protocol, merges, lost_until)
