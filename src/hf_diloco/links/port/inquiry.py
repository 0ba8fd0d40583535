"""Authenticated queries to the syncer for the run status, a learner id or a speed test.

The status is read from a file that the syncer updates every second, so that queries never delay a merge.
"""

import json
import socket
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from hf_diloco.config import choose_transport
from hf_diloco.errors import DiLoCoError, JoinError
from hf_diloco.links.port import speed_test
from hf_diloco.links.port.address_file import at_current_address
from hf_diloco.links.port.handshake import INQUIRY, connect
from hf_diloco.links.port.learner_ids import EarlierId, LearnerIds, Partitions
from hf_diloco.links.port.token import Token
from hf_diloco.processes.silence import with_silence


class Answer(NamedTuple):
    """The run status and id returned by :func:`ask`."""

    status: dict[str, Any]  # empty if the syncer has written none yet
    run_id: str = ""  # does not change with the syncer's address or credentials; empty if unknown


class Service(Protocol):
    """Answers the queries of a port in place of :func:`answer`, and more. It is created with the status file."""

    def __init__(self, status: Path) -> None: ...

    def answer(self, sock: socket.socket, request: dict[str, Any], *, is_operator: bool) -> None:
        """Respond to a request, in the thread of its connection."""

    def close(self) -> None:
        """Finish the open requests, shortly before the port closes."""


def _connect(host: str, port: int, token: Token, request: dict[str, Any], timeout: float) -> socket.socket:
    return at_current_address(host, port, lambda host, port: connect(host, port, token, INQUIRY, request, timeout))


def ask(host: str, port: int, token: Token, timeout: float) -> Answer:
    """Fetch the run status. See `handshake.connect` for exceptions."""
    with _connect(host, port, token, {}, timeout) as sock, sock.makefile("rb") as file:
        run_id, line = file.readline().decode().strip(), file.readline()
    return Answer(json.loads(line), run_id if run_id.isalnum() else "")


def check_transport(offers_rpc: bool | None) -> None:
    """Raise ``JoinError`` if this machine insists on RPC although the syncer's status says that it offers none."""
    if offers_rpc is False and choose_transport() == "rpc":
        raise JoinError("The syncer does not offer RPC. Use --transport auto or direct (HF_DILOCO_TRANSPORT).")


def request_learner_id(
    host: str,
    port: int,
    token: Token,
    timeout: float,
    *,
    owner: str,
    wanted: int | None,
    earlier: EarlierId | None = None,
) -> int:
    """Get a learner id from the syncer. See :meth:`LearnerIds.assign` for the keyword arguments.

    Raises:
        JoinError: The syncer cannot assign an id.
        OSError, EOFError, ValueError: The connection failed. Repeating the request is safe.
    """
    request = {"owner": owner, "wanted": wanted, "earlier": earlier}
    with _connect(host, port, token, request, timeout) as sock, sock.makefile("rb") as file:
        reply = json.loads(file.readline())
    if "learner_id" not in reply:
        raise JoinError(f"The syncer at {host}:{port} cannot assign a learner id. {reply['error']}")
    return int(reply["learner_id"])


def _assign_learner_id(request: dict[str, Any], status: Path) -> dict[str, Any]:
    values = json.loads(status.read_bytes())
    seen = {row["learner_id"]: row.get("state") for row in values["learners"]}
    partitions = None
    if values.get("num_partitions"):
        readers = [learner_id for learner_id, state in seen.items() if state not in ("absent", "left")]
        silent = [row["learner_id"] for row in values["learners"] if row.get("note") and row["state"] != "joining"]
        partitions = Partitions(values["num_partitions"], readers, silent, are_leased=bool(values.get("coverage")))
    wanted = None if request.get("wanted") is None else int(request["wanted"])
    earlier = None
    if request.get("earlier"):
        earlier_id, earlier_owner = request["earlier"]
        earlier = EarlierId(int(earlier_id), str(earlier_owner))
    try:
        learner_id = LearnerIds(status.parent).assign(str(request["owner"]), seen, wanted, earlier, partitions)
    except DiLoCoError as error:
        return {"error": str(error)}
    return {"learner_id": learner_id}


def _read(path: Path | None) -> bytes:
    return path.read_bytes().strip() if path is not None and path.exists() else b""


def _read_status(path: Path | None) -> dict[str, Any]:
    content = _read(path)
    if path is None or not content:
        return {}
    return with_silence(json.loads(content), path.parent, path.stat().st_mtime)


def answer(sock: socket.socket, request: dict[str, Any], status: Path | None) -> None:
    """Respond to a status, learner id or speed test query."""
    if "measure" in request:
        return speed_test.serve(sock, str(request["measure"]))
    if "owner" in request and status is not None:
        sock.sendall(json.dumps(_assign_learner_id(request, status)).encode() + b"\n")
        return
    run_id = _read(status and status.with_name("run-id"))
    sock.sendall(run_id + b"\n" + json.dumps(_read_status(status)).encode() + b"\n")
