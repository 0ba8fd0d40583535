"""What `hf-diloco launch` reads on the event tape: what people are to know, and who was merged."""

from __future__ import annotations

import contextlib
from pathlib import Path

from hf_diloco.syncer.disk.tape import Line, follow_tape, whole_bytes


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
            for end, line in follow_tape(self._tape, self._seen_bytes):
                self._seen_bytes = end
                if line["kind"] == "round":
                    updates = {who["learner_id"]: who["update_id"] for who in line["participants"]}
                    self.merged |= {who: update_id.partition("/")[0] for who, update_id in updates.items()}
                    self.merged[None] = line["version"][0]
                texts.append(_text(line))
        return [text for text in texts if text]


def _text(line: Line) -> str | None:
    if line["kind"] == "recovered":
        return f"The run goes on at step {line['outer_step']:,}, from its last merge."
    if line["kind"] == "join" and line["tokens_lost"]:
        lost = f"{line['tokens_lost']:,} tokens that its last process had not had merged are lost"
        return f"Learner {line['learner_id']} is back: {lost}."
    if line["kind"] == "warning":
        return f"Warning: {line['text']}"
    if line["kind"] == "refusal" and "update_id" not in line and "fragment_index" not in line:
        return f"Learner {line['learner_id']} is refused: {line['reason']}"
    return None
