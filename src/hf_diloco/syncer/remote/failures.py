"""Keeps the latest failure of each learner in the run directory, because its machine may soon be gone."""

import contextlib
import json
import threading
from collections.abc import Collection, Sequence
from pathlib import Path

import msgspec

from hf_diloco.core.masking import masked_text
from hf_diloco.storage.files import write_whole
from hf_diloco.syncer.monitoring.formatting import count, word

_NAME = "failures.json"
_MAX_LEARNERS = 20
_MAX_SHOWN = 5
_MAX_SUMMARY_LENGTH = 1000
_MAX_LINES = 20
_MAX_LINE_LENGTH = 300
_MAX_BYTES = 15_000  # as JSON, which fits into one request

_lock = threading.Lock()


class LearnerFailure(msgspec.Struct, frozen=True):
    """Why a process of a learner has failed.

    Attributes:
        learner_id: The learner.
        summary: Its exception or signal.
        lines: The last lines of its log.
        step: The step at which the run heard of it.
    """

    learner_id: int
    summary: str
    lines: tuple[str, ...] = ()
    step: int = 0

    def cleaned(self, secrets: Collection[str] = ()) -> LearnerFailure:
        """Return a copy of limited size without credentials, control characters and the given secrets."""
        summary = word(masked_text(self.summary.replace("\n", " "), secrets), _MAX_SUMMARY_LENGTH)
        masked = masked_text("\n".join(self.lines), secrets).splitlines()
        lines = [word(line.expandtabs(), _MAX_LINE_LENGTH) for line in masked[-_MAX_LINES:] if line]
        while len(json.dumps([summary, lines])) > _MAX_BYTES:
            del lines[0]
        return msgspec.structs.replace(self, summary=summary, lines=tuple(lines))

    @property
    def headline(self) -> str:
        """One line with the learner, the step and the cause."""
        return f"Learner {self.learner_id} failed at step {count(self.step)}: {word(self.summary, _MAX_SUMMARY_LENGTH)}"


def read_failures(run_path: Path) -> list[LearnerFailure]:
    """Return the stored failures, beginning with the oldest."""
    try:
        return msgspec.json.decode((run_path / _NAME).read_bytes(), type=list[LearnerFailure])
    except OSError, msgspec.DecodeError:
        return []


def record_failure(run_path: Path, failure: LearnerFailure) -> None:
    """Store a failure in place of that learner's earlier one, unless the disk is full."""
    with _lock, contextlib.suppress(OSError):
        others = [one for one in read_failures(run_path) if one.learner_id != failure.learner_id]
        write_whole(run_path / _NAME, msgspec.json.encode([*others, failure.cleaned()][-_MAX_LEARNERS:]).decode())


def failure_lines(failures: Sequence[LearnerFailure]) -> list[str]:
    """Format the latest failures for a terminal, with the log of the last one."""
    log = [f"  | {word(line, _MAX_LINE_LENGTH)}" for failure in failures[-1:] for line in failure.lines]
    return [*(failure.headline for failure in failures[-_MAX_SHOWN:]), *log]
