"""Runs one endpoint of a connection in a separate process, so that tests can kill or suspend it.

Events are printed as JSON lines. Usage:

far_end.py syncer PORT TIMEOUT                    echo every payload
far_end.py trainer PORT LEARNER TIMEOUT SIZE      send SIZE bytes after each echo (if SIZE is 0, only connect)
far_end.py isolated FD LEARNER TIMEOUT SIZE       run a trainer in a new namespace and send a listening socket over FD
"""

import ctypes
import fcntl
import json
import os
import socket
import struct
import sys

_CLONE_NEWUSER, _CLONE_NEWNET = 0x10000000, 0x40000000


def report(**what: object) -> None:
    print(json.dumps(what), flush=True)


def isolate(fd: int) -> int:
    """Enter a new network namespace, pass a listening socket to the test, and return the socket's port."""
    flags = _CLONE_NEWNET if os.geteuid() == 0 else _CLONE_NEWNET | _CLONE_NEWUSER
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.unshare(flags) and libc.unshare(_CLONE_NEWNET | _CLONE_NEWUSER):
        report(skip=f"no network namespace: {os.strerror(ctypes.get_errno())}")
        sys.exit()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        request = struct.pack("16sh14x", b"lo", 1)  # IFF_UP
        fcntl.ioctl(sock, 0x8914, request)  # SIOCSIFFLAGS
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket(fileno=fd) as test:
        socket.send_fds(test, [b"x"], [listener.fileno()])
        return listener.getsockname()[1]


def syncer(port: int, timeout: float) -> None:
    from hf_diloco.links.base import LinkDown, LinkUp, Received
    from hf_diloco.links.syncer_end import NetworkSyncerLinks

    links = NetworkSyncerLinks("127.0.0.1", port, os.environ["TEST_TOKEN"], link_timeout_seconds=timeout)
    links.open()
    report(address=links.address)
    while True:
        event = links.receive(60)
        if isinstance(event, LinkUp):
            report(up=event.learner_id)
        elif isinstance(event, LinkDown):
            report(down=event.learner_id, reason=event.reason)
        elif isinstance(event, Received) and event.payload is not None:
            links.send([event.learner_id], event.message, event.payload)
            event.release()


def trainer(port: int, learner_id: int, timeout: float, size: int) -> None:
    from links_world import is_whole, payload_of, signed

    from hf_diloco.links.base import LinkDown, LinkUp, Received
    from hf_diloco.links.learner_end import NetworkLearnerLink

    token = os.environ["TEST_TOKEN"]
    link = NetworkLearnerLink("127.0.0.1", port, token, learner_id, f"{os.getpid()}")
    link.open()
    payload, number = payload_of(size, learner_id), 0
    forks = bool(os.environ.get("TEST_FORK"))
    while True:
        event = link.receive(60)
        if isinstance(event, LinkDown):
            report(down=learner_id, reason=event.reason, fatal=repr(event.fatal) if event.fatal else None)
            continue
        if isinstance(event, LinkUp):
            report(up=learner_id)
            if forks:
                forks = False
                if os.fork() == 0:  # like a DataLoader worker, it inherits all descriptors
                    sys.stdin.read()
                    os._exit(0)
                report(forked=True)
        elif isinstance(event, Received):
            report(back=number, whole=event.payload is None or is_whole(event))
            event.release()
            number += 1
        if event and size:
            link.send(signed(payload, number), payload)


def main() -> None:
    role, *arguments = sys.argv[1:]
    if role == "syncer":
        syncer(int(arguments[0]), float(arguments[1]))
    port = isolate(int(arguments[0])) if role == "isolated" else int(arguments[0])
    trainer(port, int(arguments[1]), float(arguments[2]), int(arguments[3]))


if __name__ == "__main__":
    main()
