"""Helpers for link tests: waiting for events, checksummed payloads and finding processes."""

import time
import zlib
from collections.abc import Callable
from pathlib import Path

import numpy as np
import psutil
import torch
from support.children import DEADLINE_SECONDS, running_children

from hf_diloco.links.base import LearnerLink, LinkEvent, Received, SyncerLinks
from hf_diloco.links.port.token import make_certificate, write_token
from hf_diloco.links.syncer_end import NetworkSyncerLinks
from hf_diloco.protocol.messages import Message, SupplyFile

TOKEN = "token-of-the-tests"


def syncer_with_tls(path: Path, timeout: float = 10.0, transport: str = "rpc") -> tuple[NetworkSyncerLinks, str]:
    """Return a syncer that listens on all interfaces, and its token. The certificate is written to ``path``."""
    certificate = make_certificate()
    (path / "certificate.pem").write_text(certificate)
    token = write_token(TOKEN, certificate)
    links = NetworkSyncerLinks(
        "0.0.0.0", 0, token, certificate=path / "certificate.pem", link_timeout_seconds=timeout, transport=transport
    )
    return links, token


def port_of(syncer: SyncerLinks) -> int:
    return int(syncer.address.rpartition(":")[2])


def until(
    end: LearnerLink | SyncerLinks, wanted: Callable[[LinkEvent], bool] | type, seconds: float = DEADLINE_SECONDS
) -> LinkEvent:
    """Return the first matching event, discarding all earlier events."""
    return collect(end, wanted, seconds)[-1]


def collect(
    end: LearnerLink | SyncerLinks, wanted: Callable[[LinkEvent], bool] | type, seconds: float = DEADLINE_SECONDS
) -> list[LinkEvent]:
    """Return all events up to the first matching one."""
    fits = (lambda event: isinstance(event, wanted)) if isinstance(wanted, type) else wanted
    deadline, seen = time.monotonic() + seconds, []
    while time.monotonic() < deadline:
        event = end.receive(0.2)
        if event is not None:
            seen.append(event)
            if fits(event):
                return seen
    error = end.last_error() if hasattr(end, "last_error") else None
    raise AssertionError(f"not within {seconds} s; seen {[str(event)[:120] for event in seen]}, last error {error}")


def payload_of(size: int, seed: int = 0) -> torch.Tensor:
    words = np.random.PCG64(seed).random_raw(size // 8 + 1)  # much faster than drawing each byte
    return torch.from_numpy(words.view(np.uint8))[:size]


def checksum(payload: torch.Tensor) -> int:
    return zlib.crc32(payload.numpy())


def signed(payload: torch.Tensor, number: int = 0) -> Message:
    """Return a message that contains the size and checksum of the payload."""
    return SupplyFile(name=f"{number}:{payload.numel()}:{checksum(payload)}")


def is_whole(event: LinkEvent) -> bool:
    assert isinstance(event, Received)
    assert isinstance(event.message, SupplyFile)
    assert event.payload is not None
    _, size, crc = map(int, event.message.name.split(":"))
    return size == event.payload.numel() and crc == checksum(event.payload)


def number_of(event: LinkEvent) -> int:
    assert isinstance(event, Received)
    assert isinstance(event.message, SupplyFile)
    return int(event.message.name.split(":")[0])


def descendants(module: str = "") -> list[psutil.Process]:
    """Return this process's descendants, optionally only those that run ``module``."""
    return [process for process, command in running_children().items() if module in command]


def command_of(process: psutil.Process) -> list[str]:
    """Return the command line of a process, without the padding added by ``preloaded.show``."""
    return [word for word in process.cmdline() if word]


def forks_of(role: str, root: psutil.Process | None = None) -> list[psutil.Process]:
    """Return the descendants of ``root`` that are RPC processes with the given role, excluding fork servers."""
    found = []
    for process in (root or psutil.Process()).children(recursive=True):
        try:
            command, parent = command_of(process), process.parent()
            is_one = "hf_diloco.links.torch_rpc.fork_server" in command and command[-1] == role
            if is_one and parent and command_of(parent) == command:
                found.append(process)
        except psutil.NoSuchProcess:
            continue
    return found
