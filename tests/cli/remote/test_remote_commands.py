"""Tests for `status`, `stop`, `evict`, `export` and `report` with the address of a syncer."""

import json
import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support.children import wait_until
from support.stored_runs import RELEASES, contents, unpack

from hf_diloco.errors import AuthenticationError, DiLoCoError
from hf_diloco.links.port import handshake
from hf_diloco.links.port.syncer_secret import FILE_VARIABLE
from hf_diloco.links.port.token import read_token
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.stop_request import StopRequest
from hf_diloco.syncer.learners.evictions import Evictions
from hf_diloco.syncer.remote import offers, requests
from hf_diloco.syncer.remote.client import RemoteRun
from hf_diloco.syncer.remote.download import Download
from hf_diloco.syncer.remote.offers import Offers

pytestmark = pytest.mark.distributed

COMMANDS = ("status", "stop", "evict 3", "export model", "report")


def call(hf_diloco, port, command, token_file):
    name, *words = command.split()
    return hf_diloco(name, port.address, *words, "--token-file", token_file)


def is_untouched(port):
    return StopRequest(port.directory.path).read() is None and not Evictions(port.directory.path).reasons


@pytest.fixture
def exports(monkeypatch):
    """Replace the export by one that writes other weights each time. Return the files of each export."""
    written = []

    def export(_self, *arguments):
        out = Path(arguments[-1])
        (out / "1_Pooling").mkdir(parents=True)
        (out / "model.safetensors").write_bytes(os.urandom(1 << 20))
        for name, text in {"README.md": "hf-diloco", "config.json": "", "1_Pooling/config.json": ""}.items():
            (out / name).write_text(text)
        written.append(contents(out))
        return f"Exported the model at step 7 to {out}\n", ""

    monkeypatch.setattr(Offers, "_run", export)
    return written


@pytest.fixture
def offsets(monkeypatch):
    """Break the link after 256 KiB of each connection. Return where each read of the weights has begun."""
    begun, send = [], Offers.send

    class Breaking:
        def __init__(self, sock):
            self._sock = sock

        def sendall(self, data):
            self._sock.sendall(data)
            if len(data) > 100:
                raise ConnectionResetError

    def send_part(self, sock, request):
        begun.append(request.offset)
        send(self, Breaking(sock), request)

    monkeypatch.setattr(Offers, "send", send_part)
    return begun


@pytest.mark.parametrize("name", ["token", "syncer-secret"])
def test_either_credential_reads_the_status(hf_diloco, port, name):
    code, out, _ = call(hf_diloco, port, "status --json", port.directory.path / name)
    assert (code, json.loads(out)["outer_step"]) == (0, 7)


@pytest.mark.parametrize("command", ["stop", "evict 3"])
def test_learners_token_cannot_stop_or_evict(hf_diloco, port, command):
    code, _, error = call(hf_diloco, port, command, port.directory.token)
    assert code == 1
    assert "A learner's token cannot stop a run or evict a learner" in error
    assert is_untouched(port)


def test_learners_token_does_not_open_an_operators_connection(port):
    token, number = read_token(port.directory.token.read_text()), int(port.address.partition(":")[2])
    with pytest.raises(AuthenticationError):
        handshake.connect("127.0.0.1", number, token, handshake.OPERATOR, {"action": "Stop", "timeout_seconds": 1}, 60)
    assert is_untouched(port)


def test_syncer_without_tls_has_no_operator(hf_diloco, open_port, tmp_path):
    port = open_port(tmp_path / "run", tls=False)
    port.write_status()
    assert "--no-tls" in call(hf_diloco, port, "stop", port.directory.token)[2]
    assert is_untouched(port)


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize("name", ["token", "syncer-secret", "wrong-secret"])
def test_wrong_credentials_get_nothing(hf_diloco, port, tmp_path, command, name):
    other = RunDirectory(tmp_path / "other")
    other.read_or_make_token()
    (other.path / "wrong-secret").touch(mode=0o600)
    (other.path / "wrong-secret").write_text("0" * 64 + port.directory.token.read_text()[64:])
    code, out, error = call(hf_diloco, port, command, other.path / name)
    assert (code, out, os.listdir()) == (1, "", [])
    assert "token" in error
    assert is_untouched(port)
    assert not port.directory.downloads.exists()


def test_syncer_secret_evicts_and_readmits(hf_diloco, port, monkeypatch):
    monkeypatch.setenv(FILE_VARIABLE, str(port.directory.syncer_secret))
    monkeypatch.setenv("HF_DILOCO_TOKEN_FILE", str(port.directory.token))
    assert hf_diloco("evict", port.address, 3, "--reason", "bad GPU")[:2] == (0, "Learner 3 is evicted.\n")
    assert Evictions(port.directory.path).reasons == {3: "bad GPU"}
    assert hf_diloco("evict", port.address, 3, "--undo")[0] == 0
    assert "Learner 3 is not evicted" in hf_diloco("evict", port.address, 3, "--undo")[2]


@pytest.mark.parametrize(
    ("state", "unsaved", "code", "text"),
    [
        ("stopped", [], 0, "The run is stopped at step 7"),
        ("stopped", ["The disk is full."], 1, "not saved completely. The disk is full."),
        ("training", [], 1, "has died"),
    ],
)
def test_stop_reports_the_last_status_before_the_port_closes(hf_diloco, port, state, unsaved, code, text):
    def syncer():
        wait_until(lambda: StopRequest(port.directory.path).read() == 9, "the request")
        port.write_status(state, unsaved=unsaved)
        port.acceptor.close()

    with ThreadPoolExecutor() as pool:
        ended = pool.submit(syncer)
        result = call(hf_diloco, port, "stop --timeout-seconds 9", port.directory.syncer_secret)
        ended.result()
    assert result[0] == code
    assert text in result[1] + result[2]


def test_export_continues_after_each_broken_link(hf_diloco, port, exports, offsets):
    code, out, error = call(hf_diloco, port, "export model", port.directory.token)
    assert (code, out) == (0, "Exported the model at step 7 to model\n")
    assert [contents(Path("model"))] == exports
    assert [offset >> 18 for offset in offsets if offset] == [1, 2, 3]
    assert "The link has broken" in error
    assert "1.0/1.0 MB" in error
    assert (os.listdir(), os.listdir(port.directory.downloads)) == (["model"], [])


def interrupt_export(port):
    def interrupt(num_bytes, _total_bytes):
        if num_bytes > 1 << 19:
            raise KeyboardInterrupt

    download = Download(RemoteRun.at(port.address, port.directory.token), Path("model"), interrupt)
    with pytest.raises(KeyboardInterrupt):
        download.fetch(requests.Export(download.ticket))
    assert not Path("model").exists()


def test_repeated_export_continues_with_the_same_model(hf_diloco, port, exports, offsets):
    interrupt_export(port)
    offsets.clear()
    assert call(hf_diloco, port, "export model", port.directory.token)[0] == 0
    assert [contents(Path("model"))] == exports
    assert max(offsets) > 1 << 19
    assert len(offsets) <= 3  # two parts of the weights, and perhaps the model card


def test_parts_of_two_models_are_not_combined(hf_diloco, port, exports):
    interrupt_export(port)
    shutil.rmtree(port.directory.downloads)
    assert call(hf_diloco, port, "export model", port.directory.token)[0] == 0
    assert [contents(Path("model"))] == exports[1:]


def test_damaged_download_keeps_the_earlier_export(hf_diloco, port, exports):
    interrupt_export(port)
    part = max(Path(".model.partial").iterdir(), key=lambda path: path.stat().st_size)
    part.write_bytes(bytes(part.stat().st_size))
    Path("model").mkdir()
    Path("model/README.md").write_text("An earlier export of hf-diloco")
    assert "is not empty" in call(hf_diloco, port, "export model", port.directory.token)[2]
    assert "is damaged" in call(hf_diloco, port, "export model --force", port.directory.token)[2]
    assert os.listdir("model") == ["README.md"]
    assert call(hf_diloco, port, "export model --force", port.directory.token)[0] == 0
    assert contents(Path("model")) == exports[-1]


def test_failed_flush_is_reported_although_the_link_has_broken(hf_diloco, port, exports, offsets, monkeypatch):
    errors = [OSError("Input/output error")]

    def fail_once(_path):
        if errors:
            raise errors.pop()

    monkeypatch.setattr("hf_diloco.syncer.remote.download._FLUSH_BYTES", 1 << 18)
    monkeypatch.setattr("hf_diloco.syncer.remote.download.flush", fail_once)
    code, _, error = call(hf_diloco, port, "export model", port.directory.token)
    assert code == 1
    assert "cannot be written: Input/output error" in error
    assert not any(offsets)
    assert not Path("model").exists()


def test_offered_file_cannot_leave_the_target(hf_diloco, port, monkeypatch):
    reply = requests.Reply(files={"../../../outside": requests.OfferedFile("0", 0)})
    monkeypatch.setattr(Offers, "_write", lambda *_: reply)
    assert "which is outside of" in call(hf_diloco, port, "export model", port.directory.token)[2]
    assert os.listdir() == []


@pytest.mark.parametrize(("free_bytes", "code"), [(1999, 1), (2000, 0)])
def test_export_leaves_room_for_the_next_checkpoint(hf_diloco, port, exports, monkeypatch, free_bytes, code):
    (port.directory.checkpoints / "step-1").mkdir()
    (port.directory.checkpoints / "step-1/fragment").write_bytes(bytes(1000))
    monkeypatch.setattr(offers, "free_bytes", lambda _: free_bytes)
    assert call(hf_diloco, port, "export model", port.directory.token)[0] == code
    assert len(exports) == 1 - code


def test_unfetched_exports_do_not_pile_up(port, exports, monkeypatch):
    run = RemoteRun.at(port.address, port.directory.token)
    for ticket in "abcd":
        run.ask(requests.Export(ticket))
    assert (len(exports), len(os.listdir(port.directory.downloads))) == (4, 2)
    monkeypatch.setattr(offers, "_KEPT_SECONDS", -1)
    run.read_status()
    assert os.listdir(port.directory.downloads) == []


def test_status_of_a_finished_run_is_not_served_until_the_new_syncer_has_written_one(open_port, port):
    port.write_status("finished")
    extending = open_port(port.directory.path)
    run = RemoteRun.at(extending.address, port.directory.token)
    assert run.read_status() == {}
    for state in ("waiting", "finished"):
        extending.write_status(state)
        assert run.load_status().state == state


def test_invalid_request_is_explained(port):
    with pytest.raises(DiLoCoError, match="checkpoint"):
        RemoteRun.at(port.address, port.directory.token).ask(requests.Export("a", checkpoint=-1))


def test_only_an_export_for_a_download_is_not_flushed(hf_diloco, tmp_path, monkeypatch):
    directory, flushed = RunDirectory(unpack(RELEASES[-1], "finished", tmp_path)), []
    monkeypatch.setattr("hf_diloco.storage.checkpoint.flush", lambda path: flushed.append(path.name))
    assert hf_diloco("export", directory.path, directory.downloads / "offer")[0] == 0
    assert flushed == []
    assert hf_diloco("export", directory.path, tmp_path / "local")[0] == 0
    assert "model.safetensors" in flushed


def test_remote_export_and_report_equal_the_local_ones(hf_diloco, open_port, tmp_path):
    port = open_port(unpack(RELEASES[-1], "finished", tmp_path))
    port.write_status()
    for command in ("export remote", "report"):
        code, _, error = call(hf_diloco, port, command, port.directory.token)
        assert code == 0, error
    assert hf_diloco("export", port.directory.path, "local")[0] == 0
    assert contents(Path("remote")) == contents(Path("local"))
    assert "<h2>Incidents</h2>" in Path("report.html").read_text()
    code, _, error = call(hf_diloco, port, "export other --checkpoint 9999", port.directory.token)
    assert code == 1
    assert "On the syncer's host:" in error
    assert sorted(os.listdir()) == ["local", "remote", "report.html"]
