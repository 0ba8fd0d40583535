"""Fetches the run's auxiliary state whenever a learner takes the global parameters: on joining, and for a reset."""

from collections.abc import Collection
from typing import Any

from hf_diloco.errors import MessageError
from hf_diloco.protocol import messages as ms


class AuxiliaryFetch:
    """Tracks a learner's request until the syncer has answered it. Tensors are opaque values.

    Attributes:
        differing: The names of the received tensors that differ although training has not changed them.
        names_to_reset: The tensors that the learner's steps may have changed.
    """

    def __init__(self) -> None:
        self.differing: set[str] = set()
        self.names_to_reset: Collection[str] = ()
        self._request = ms.NeedAuxiliary()
        self._awaited: set[str] = set()
        self._is_requested = False
        self._values: dict[str, Any] = {}

    @property
    def is_complete(self) -> bool:
        """Whether no answer is outstanding."""
        return not self._awaited

    def begin(self, request: ms.NeedAuxiliary) -> None:
        """Wait for the answer to a request, unless it names no tensor."""
        self._request = request
        self._awaited = {name for name, _ in request.digests}
        self._is_requested = False

    def begin_reset(self) -> None:
        """Wait for the values that undo the learner's own changes."""
        # A tensor that becomes NaN again looks as if it had not changed since the process started.
        with_nan = self._request.with_nan
        digests = tuple((name, "") for name in sorted({*self.names_to_reset, *with_nan}))
        self.begin(ms.NeedAuxiliary(digests=digests, with_nan=with_nan, reset_number=self._request.reset_number + 1))

    def restart(self) -> None:
        """Discard what has been received, and wait for a new answer to the same request."""
        self._values.clear()
        self.differing.clear()
        self.begin(self._request)

    def reconnect(self) -> None:
        """Record that a request or its answer may have been lost."""
        self._is_requested = False

    def take_request(self, welcome: ms.Welcome) -> ms.NeedAuxiliary | None:
        """Return the request if it has yet to be sent on this connection."""
        if not welcome.shares_auxiliary:
            self.complete()
        if self.is_complete or self._is_requested:
            return None
        self._is_requested = True
        return self._request

    def receive(self, message: ms.SupplyAuxiliary, value: Any) -> None:
        """Keep one tensor of the answer. Raise ``MessageError`` if it was not requested."""
        if message.name not in self._awaited:
            raise MessageError(f"The syncer sent the unexpected tensor {message.name[:80]!r}.")
        self._values[message.name] = value
        if not message.is_running:
            self.differing.add(message.name)

    def complete(self) -> None:
        """Record the end of the answer."""
        self._awaited = set()

    def take_values(self) -> dict[str, Any]:
        """Remove and return the received tensors, which the learner must load."""
        values, self._values = self._values, {}
        return values
