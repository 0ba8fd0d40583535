"""Finds the warnings and notices of hf-diloco in the logs of learners, so that they reach the terminal."""

import math
import re
import time
from collections.abc import Iterator
from pathlib import Path

from hf_diloco.processes.output import NOTICE_PREFIX, WARNING_PREFIX, LogFollower

_MARKED = re.compile(rf"(?:{WARNING_PREFIX}|\bDiLoCoWarning: )(?P<warning>[^\r\n]*)|{NOTICE_PREFIX}[^\r\n]*")
_REPEAT_SECONDS = 3600.0
_MAX_LINE_BYTES = 2**16  # a progress bar never ends its line


class LearnerMessages:
    """Follows the logs of learners. Texts that differ only in their numbers, such as a learner id, count as one."""

    def __init__(self) -> None:
        self._logs: dict[int, LogFollower] = {}
        self._partial_lines: dict[int, bytes] = {}
        self._muted_until: dict[str, float] = {}

    def follow(self, learner_id: int, log: Path) -> None:
        """Watch everything that is appended to `log` from now on."""
        self._logs[learner_id] = LogFollower(log)

    def poll(self) -> Iterator[tuple[str, str]]:
        """Yield the text and style of each new message. A notice is shown once, and a warning once an hour."""
        for learner_id, log in self._logs.items():
            lines, _, rest = (self._partial_lines.get(learner_id, b"") + log.read()).rpartition(b"\n")
            self._partial_lines[learner_id] = rest[-_MAX_LINE_BYTES:]
            for match in _MARKED.finditer(lines.decode(errors="replace")):
                key, now = re.sub(r"\d[\d,.]*", "0", match[0]), time.monotonic()
                if now < self._muted_until.get(key, -math.inf):
                    continue
                self._muted_until[key] = now + (_REPEAT_SECONDS if match["warning"] else math.inf)
                text = f"Warning from learner {learner_id}: {match['warning']}" if match["warning"] else match[0]
                yield "".join(filter(str.isprintable, text)), "yellow" if match["warning"] else ""
