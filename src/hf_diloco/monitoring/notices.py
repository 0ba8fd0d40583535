"""What `hf-diloco launch` reads on the event tape: what people are to know, and who was merged."""

from __future__ import annotations

import contextlib
from pathlib import Path

from hf_diloco.syncer.disk import events
from hf_diloco.syncer.disk.tape import follow_events, whole_bytes


class Notices:
    """Follows a run's tape for warnings, refused learners, and what was lost; refused updates are not among them.

    Attributes:
        merged: by learner id, the process (incarnation) of it that was merged last; by None, the syncer's that merged.

    Args:
        tape: ``tape.jsonl`` of the run, which need not be there yet. What is on it already is not told.
    """

    def __init__(self, tape: Path) -> None:
        self.merged: dict[int | None, object] = {}
        self._tape = tape
        self._seen_bytes = whole_bytes(tape) if tape.exists() else 0

    def new(self) -> list[str]:
        """What has been added since the last call."""
        texts = []
        with contextlib.suppress(FileNotFoundError):  # not there yet
            for end, event in follow_events(self._tape, self._seen_bytes):
                self._seen_bytes = end
                if isinstance(event, events.Round):
                    self.merged |= {update.learner_id: update.incarnation for update in event.participants}
                    self.merged[None] = event.version.incarnation
                texts.append(_text(event))
        return [text for text in texts if text]


def _text(event: events.Event) -> str | None:
    match event:
        case events.Recovered():
            return f"The run goes on at step {event.outer_step:,}, from its last merge."
        case events.Join() if event.tokens_lost:
            lost = f"{event.tokens_lost:,} tokens that its last process had not had merged are lost"
            return f"Learner {event.learner_id} is back: {lost}."
        case events.Warned():
            return f"Warning: {event.text}"
        case events.Refusal(rejects_learner=True):
            return f"Learner {event.learner_id} is refused: {event.reason}"
    return None
