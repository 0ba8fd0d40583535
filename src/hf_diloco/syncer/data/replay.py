"""Rebuilds the data assignments of a run from its event tape."""

import copy
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.data.leases.ledger import DataLedger
from hf_diloco.data.leases.state import DataState
from hf_diloco.storage import events
from hf_diloco.syncer.data.file_streams import start_from_bookmark


def replay_data(
    config: SyncerConfig, state: DataState, since: Iterable[events.Event], merges: Sequence[events.Round]
) -> DataLedger:
    """Return the ledger of ``state`` after the events ``since``, of whose merges only ``merges`` count."""
    ledger = DataLedger(config, copy.deepcopy(state))
    kept = {(merge.fragment_index, merge.version) for merge in merges}
    is_void = False
    for event in since:
        match event:
            case events.Start():
                ledger.on_restart()
                is_void = False
            case events.Round() if (event.fragment_index, event.version) in kept:
                record_merge_in(ledger, event)
            case events.Round():  # lost or rolled back, which also voids this syncer's later data events
                is_void = True
            case events.Extended():  # only seen when the whole tape is read again
                ledger.state.set_epochs(event.num_epochs, has_new_data=event.has_new_data)
            case events.DataJoin():
                if event.bookmark and event.spec.dataset not in ledger.state.datasets:
                    start_from_bookmark(ledger, event.bookmark, event.spec)
                ledger.join(event.learner_id, event.incarnation, event.spec)
            case events.Data() if not is_void and event.learner_id in ledger.state.readers:
                ledger.record(event.learner_id, event.report.as_message())
            case events.Quarantined() if event.item.dataset in ledger.state.datasets:
                ledger.skip(event.item)
    ledger.on_restart()
    return ledger


def since_last_beginning(tape: Iterable[events.Event]) -> Iterator[events.Event]:
    """Omit the events of beginnings that were abandoned, whose learners may have had other positions in the data."""
    remaining = iter(tape)
    before_first_merge: list[events.Event] = []
    for event in remaining:
        if isinstance(event, events.Layout):
            before_first_merge.clear()
        before_first_merge.append(event)
        if isinstance(event, events.Round):
            break
    return chain(before_first_merge, remaining)


def record_merge_in(ledger: DataLedger, merge: events.Round) -> None:
    """Mark the examples in the updates of a merge as trained."""
    for one in merge.participants:
        ledger.merged(one.learner_id, one.incarnation, merge.fragment_index, one.at_step, one.steps)
