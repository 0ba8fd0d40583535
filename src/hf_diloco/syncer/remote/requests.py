"""What a command on another machine may ask of the syncer, and the reply.

A connection carries one request. Replies are lines of JSON, and an empty line says that the syncer is still working.
"""

import hashlib
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import xxhash
from msgspec import Meta, Struct

from hf_diloco.syncer.remote.failures import LearnerFailure

Count = Annotated[int, Meta(ge=0, le=2**62)]


class Request(Struct, frozen=True, tag=True, tag_field="action"):
    """A request for which a learner's token is enough."""


class OperatorRequest(Request, frozen=True):
    """A request that needs the syncer secret."""


class Stop(OperatorRequest, frozen=True):
    """Stop the run. The syncer replies with its status until it closes its port."""

    timeout_seconds: Annotated[float, Meta(ge=0)]


class Evict(OperatorRequest, frozen=True):
    """Evict a learner, or let it join again."""

    learner_id: Count
    reason: str
    undo: bool


class Export(Request, frozen=True):
    """Export the model. A request with the same ``ticket`` gets the same files until they are released."""

    ticket: str
    checkpoint: Count | None = None
    weights: str | None = None


class Report(Request, frozen=True):
    """Write the report. See `Export`."""

    ticket: str


class GetJob(Request, frozen=True):
    """Offer the run's job. No request can change it."""


class Release(Request, frozen=True):
    """Delete the files of a ticket."""

    ticket: str


class Read(Request, frozen=True):
    """Send the bytes of an offered file from ``offset`` on, instead of a reply. An unknown file has none."""

    checksum: str
    offset: Count


class AddFailure(Request, frozen=True):
    """Store why a learner has failed."""

    failure: LearnerFailure


class ListFailures(Request, frozen=True):
    """Send the stored failures. They are not in the status file, which every learner keeps asking for."""


AnyRequest = Stop | Evict | Export | Report | GetJob | Release | Read | AddFailure | ListFailures


class OfferedFile(NamedTuple):
    """A file that `Read` can fetch."""

    checksum: str
    size_bytes: int

    @classmethod
    def of(cls, path: Path) -> OfferedFile:
        """Describe a file. The checksum only has to detect damage, and SHA-256 would take longer than a fast link."""
        with path.open("rb") as file:
            return cls(hashlib.file_digest(file, xxhash.xxh3_128).hexdigest(), path.stat().st_size)


class Reply(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The syncer's answer.

    Attributes:
        error: Why the request has failed. It may still have produced files.
        path: The run directory for `Stop`. Otherwise, the path by which ``output`` names the offered files.
        status: The status of the run.
        is_last: Whether the syncer is closing its port.
        files: The offered files, by relative path.
        output: What the command that wrote them has printed.
        failures: The latest failure of each learner.
    """

    error: str = ""
    path: str = ""
    status: dict[str, Any] = {}
    is_last: bool = False
    files: dict[str, OfferedFile] = {}
    output: str = ""
    failures: list[LearnerFailure] = []
