"""Converts new events on the event tape into messages for the user."""

import contextlib
from pathlib import Path

from hf_diloco.storage import events
from hf_diloco.storage.tape import follow_events
from hf_diloco.storage.tape_parts import whole_bytes


class Notices:
    """Watches an event tape, which may not exist yet, for warnings, rejected learners and lost progress.

    Attributes:
        merged: Maps each learner id to the identifier of the process that contributed to its latest merge. The
            identifier changes when the learner restarts. The syncer's identifier is stored under the key None.
        joined: The learners that have connected.
        counts_epochs: Whether the length of the run is set in epochs of distributed data.
        has_stopped: Whether the syncer has shut down cleanly before the end of the run.
    """

    def __init__(self, tape: Path) -> None:
        self.merged: dict[int | None, object] = {}
        self.joined: set[int] = set()
        self.counts_epochs = False
        self.has_stopped = False
        self._lost_shards: set[int] = set()
        self._tape = tape
        self._seen_bytes = whole_bytes(tape) if tape.exists() else 0

    def poll(self) -> list[str]:
        """Return messages for the events that were recorded since the last call."""
        texts: list[str | None] = []
        with contextlib.suppress(FileNotFoundError):  # not created yet
            for end, event in follow_events(self._tape, self._seen_bytes):
                self._seen_bytes = end
                if isinstance(event, events.Round):
                    self.merged |= {update.learner_id: update.incarnation for update in event.participants}
                    self.merged[None] = event.version.incarnation
                elif isinstance(event, events.Join):
                    self.joined.add(event.learner_id)
                elif isinstance(event, events.DataJoin):
                    self.counts_epochs = event.plan.spec.num_epochs is not None
                elif isinstance(event, events.Start | events.Finish):
                    self.has_stopped = isinstance(event, events.Finish) and event.stopped
                texts += [f"Syncer shard {index} is back." for index in self._returned_shards(event)]
                texts.append(_text(event))
        return [text for text in texts if text]

    def _returned_shards(self, event: events.Event) -> list[int]:
        returned = set()
        match event:
            case events.Warned(lost_shard=int(index)):
                self._lost_shards.add(index)
            case events.ShardRestored():
                returned = self._lost_shards & {event.shard_index}
            case events.Recovered():  # a resuming syncer waits for all shards, and records no event for each
                returned = set(self._lost_shards)
        self._lost_shards -= returned
        return sorted(returned)


def _text(event: events.Event) -> str | None:
    match event:
        case events.Recovered():
            return "Resumed the run."  # The status gives the recipe's step, which the event only estimates.
        case events.Join() if event.tokens_lost:
            lost = f"at least {event.tokens_lost:,} unmerged tokens were lost"  # as of its last report
            return f"Learner {event.learner_id} restarted; {lost}."
        case events.Warned():
            return f"Warning: {event.text}"
        case events.Refusal(rejects_learner=True):
            return f"Learner {event.learner_id} was rejected: {event.reason}"
    return None
