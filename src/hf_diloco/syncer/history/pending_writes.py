"""Knows which writes a run waits for, on any syncer shard, and what is lost if the syncer stops without them.

A merge is published only once it is in the journal of its shard, so no published merge is ever among them.
"""

import time
from collections.abc import Callable
from enum import Enum
from typing import NamedTuple

from hf_diloco.storage.files import RETRY_SECONDS, NotWrittenError, lacks_room
from hf_diloco.storage.status_file import DISK_WAIT, Status, WaitStatus
from hf_diloco.storage.tape import Tape

Wait = Callable[[Callable[[], bool]], None]  # keeps the status current until a condition holds


class AbandonedWriteError(NotWrittenError):
    """The syncer ends without something that it had to write."""


class Write(Enum):
    """A write that the run cannot do without. The value says what its delay means, and what its loss means."""

    JOURNAL = (
        "Merges are paused",
        "The learners' last steps were not merged. They stay in the learners' memory or checkpoints.",
    )
    EVALUATED = (
        "To keep an evaluated model, merges are paused",
        "An evaluated model has no checkpoint, and the learners' steps after it were not merged.",
    )
    UPLOAD = (
        "The upload of the best model waits",
        "The best model is only in the checkpoint of the learner that has saved it.",
    )
    CHECKPOINT = (
        "The run cannot end",
        "The last checkpoint and the model were not written. The resumed run has every published merge, but its outer "
        "optimizer and the model's buffers may be those of the checkpoint before.",
    )
    EXPORT = (
        "The export waits",
        "The model was not exported. It is in the last checkpoint, from which `hf-diloco export` writes it.",
    )


class _Failure(NamedTuple):
    error: Exception
    began_at: float


class PendingWrites:
    """The writes that have failed and are still needed. Must only be used from the event loop thread."""

    def __init__(self, tape: Tape) -> None:
        self._tape = tape
        self._failures: dict[Write, _Failure] = {}
        self._losses: list[str] = []

    def __contains__(self, write: Write) -> bool:
        return write in self._failures

    @property
    def pauses_merges(self) -> bool:
        """Whether no further merge may start."""
        return Write.JOURNAL in self or Write.EVALUATED in self

    def update(self, write: Write, error: Exception | None) -> None:
        """Take the error of the latest attempt at a write, or None if it has succeeded or is no longer needed."""
        previous = self._failures.get(write)
        if error is None:
            self._failures.pop(write, None)
        elif previous is None:
            self._failures[write] = _Failure(error, time.monotonic())
            self._tape.make_room(error)
            self._tape.warn(self._note(write))
        elif error is not previous.error:
            self._failures[write] = previous._replace(error=error)
            self._tape.make_room(error)

    def retry[Result](self, write: Write, attempt: Callable[[], Result], wait: Wait) -> Result:
        """Repeat a write while it lacks room.

        Raises:
            AbandonedWriteError: It has failed for another reason, or the syncer must stop.
        """
        while True:
            began_at = time.monotonic()
            try:
                result = attempt()
            except NotWrittenError as error:
                if not lacks_room(error) or self._tape.gives_up():
                    self._failures[write] = _Failure(error, began_at)
                    raise self.abandon() from error
                self.update(write, error)
                self._pause(wait, max(RETRY_SECONDS, time.monotonic() - began_at))
            else:
                self.update(write, None)
                return result

    def _pause(self, wait: Wait, seconds: float) -> None:
        until = time.monotonic() + seconds
        wait(lambda: self._tape.gives_up() or time.monotonic() >= until)

    def abandon(self) -> AbandonedWriteError:
        """Give up the pending writes, and return the error that tells the user what is lost."""
        errors = dict.fromkeys(str(failure.error) for failure in self._failures.values())
        if Write.EXPORT not in self:
            self._failures.setdefault(Write.CHECKPOINT, next(iter(self._failures.values())))
        self._losses = [*errors, *(write.value[1] for write in self._failures)]
        self._failures.clear()
        return AbandonedWriteError(" ".join(self._losses))

    def _note(self, write: Write) -> str:
        error = self._failures[write].error
        condition = "there is room on the disk" if lacks_room(error) else "the disk can be written again"
        return f"{write.value[0]} until {condition}, or the syncer is stopped. {error}"

    def describe(self, status: Status, now: float) -> None:
        """Add the waits and the losses to a status that has its state."""
        for write, failure in self._failures.items():
            status.waits.append(WaitStatus(reason=DISK_WAIT, lasted_seconds=round(now - failure.began_at, 1)))
            status.wait_notes.append(self._note(write))
        if self._failures and status.state in ("finished", "stopped"):
            status.state = "finishing"
        if self._losses:
            status.state, status.unsaved = "stopped", self._losses
