"""A syncer's port without the syncer, for the tests of the commands that take an address."""

import contextlib
import socket
from dataclasses import dataclass

import pytest

from hf_diloco.links.port.acceptor import Acceptor
from hf_diloco.links.port.token import read_token
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.status_file import LearnerStatus, Status, write_status
from hf_diloco.syncer.remote import client
from hf_diloco.syncer.remote.service import RemoteService


@dataclass
class Port:
    directory: RunDirectory
    address: str
    acceptor: Acceptor

    def write_status(self, state="training", **fields):
        status = Status(state=state, outer_step=7, learners=[LearnerStatus(learner_id=3, state="training")], **fields)
        write_status(self.directory.status, status.to_dict())


@pytest.fixture
def open_port(tmp_path, monkeypatch):
    """Yield a function that serves a run directory on loopback. The test runs in an empty directory."""
    (tmp_path / "laptop").mkdir()
    monkeypatch.chdir(tmp_path / "laptop")
    monkeypatch.setattr(client, "_RETRY_SECONDS", 0)
    with contextlib.ExitStack() as stack:

        def open_port(path, *, tls=True):
            directory = RunDirectory(path)
            secret = read_token(directory.read_or_make_token(tls=tls)).secret
            directory.read_or_make_run_id()
            listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            certificate = directory.certificate if tls else None
            acceptor = Acceptor(listener, secret, certificate, None, print, RemoteService(directory.status))
            acceptor.start()
            stack.callback(acceptor.close)
            return Port(directory, f"127.0.0.1:{listener.getsockname()[1]}", acceptor)

        yield open_port


@pytest.fixture
def port(open_port, tmp_path):
    port = open_port(tmp_path / "run")
    port.write_status()
    return port
