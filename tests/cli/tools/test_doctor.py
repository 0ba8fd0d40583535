"""Tests for running `hf-diloco status` and `hf-diloco doctor` against a remote syncer."""

import contextlib
import json
import re
import socket
import threading
import time
from unittest import mock

import pytest

from hf_diloco import __version__
from hf_diloco.errors import DiLoCoError
from hf_diloco.links import loopback_check
from hf_diloco.links.port.handshake import INQUIRY, welcome
from hf_diloco.links.port.inquiry import answer

pytestmark = pytest.mark.fast


@pytest.fixture(autouse=True)
def check_transfer():
    """Mock the transfer check, which starts processes. tests/links/test_portability.py tests the real check."""
    with mock.patch.object(loopback_check, "check_transfer") as replaced:
        yield replaced


@pytest.fixture
def address(tmp_path, monkeypatch):
    """Start a fake syncer that only answers status queries, and return its address. Its auth token is ``secret``."""
    status = tmp_path / "status.json"
    learners = [{"learner_id": 0, "state": "training", "global_step": 7}]
    status.write_text(json.dumps({"state": "training", "num_shards": 2, "version": "0.0.9", "outer_step": 7,
                                  "learners": learners, "time": time.time() + 3600}))  # fmt: skip
    monkeypatch.setenv("HF_DILOCO_TOKEN", "secret")
    listener = socket.create_server(("127.0.0.1", 0))

    def serve():
        while True:
            try:
                sock, _ = listener.accept()
            except OSError:
                return
            with sock, contextlib.suppress(DiLoCoError, EOFError, OSError):
                kind, request = welcome(sock, "secret", may_speak=True)
                assert kind == INQUIRY
                answer(sock, request, status)

    thread = threading.Thread(target=serve)
    thread.start()
    yield f"127.0.0.1:{listener.getsockname()[1]}"
    listener.shutdown(socket.SHUT_RDWR)
    listener.close()
    thread.join()


def test_status_can_be_queried_remotely(hf_diloco, address, monkeypatch):
    code, out, error = hf_diloco("status", address)
    assert (code, error) == (0, "")
    assert out.startswith("training · step 7 · 0 merges")
    monkeypatch.setenv("HF_DILOCO_TOKEN_FILE", "their token")
    _, out, _ = hf_diloco("status", address, "--join")
    assert f"hf-diloco join {address} --token-file 'their token' train.py" in out


def test_failed_checks_suggest_a_fix(hf_diloco, address):
    code, out, _ = hf_diloco("doctor", address)
    assert code == 1
    assert "ok      token      accepted by the syncer" in out
    assert f"NOT OK  version    hf-diloco {__version__} here, 0.0.9 on the syncer. Install the same" in out
    assert re.search("NOT OK  clock      (1:00:00|0:59:5.) behind the syncer's machine. Log ", out)
    assert "ok      bandwidth" in out


def test_plan_command_has_the_settings_of_the_run(hf_diloco, address, tmp_path):
    learners = [{"state": state} for state in ("training", "absent", "joining", "left")]
    settings = {"sync_every": 50, "num_fragments": 4, "syncer_shards": 2, "total_steps": 900, "eval_every": 300}
    settings |= {"wire_format": "int4", "model_bytes": 4_000_000}
    (tmp_path / "status.json").write_text(json.dumps({"learners": learners, **settings}))
    words = re.search("hf-diloco plan (.*)", hf_diloco("doctor", address)[1])[1]
    assert words.endswith(
        "--num-learners 3 --sync-every 50 --num-fragments 4 --wire-format int4 --syncer-shards 2 --total-steps 900 "
        "--eval-every 300"
    )
    code, out, error = hf_diloco("plan", *words.split())
    assert (code, error) == (0, "")
    assert "1,000,000 trained parameters" in out


def test_plan_command_asks_for_what_a_waiting_syncer_does_not_know(hf_diloco, address, tmp_path):
    (tmp_path / "status.json").write_text(json.dumps({"state": "waiting", "learners_needed": 1}))
    out = hf_diloco("doctor", address)[1]
    assert "--num-learners 1" not in out
    assert "not know yet: --num-learners, --step-seconds, --job-steps, --gradient-accumulation-steps\n" in out


def test_predicted_format_follows_the_size_of_the_model(hf_diloco, address, tmp_path):
    status = {"model_bytes": 4 * 10**8, "step_seconds": 1e6, "learners": [{"state": "training"}]}
    (tmp_path / "status.json").write_text(json.dumps(status))
    assert "would send int4 every 24 steps" in hf_diloco("doctor", address)[1]


def test_rpc_is_rejected_early_if_the_syncer_offers_none(hf_diloco, address, tmp_path, monkeypatch):
    (tmp_path / "status.json").write_text(json.dumps({"state": "waiting", "offers_rpc": False}))
    (tmp_path / "train.py").touch()
    monkeypatch.setenv("HF_DILOCO_TRANSPORT", "rpc")
    for command in (["doctor", address], ["join", address, "--state-dir", tmp_path / "state", tmp_path / "train.py"]):
        code, out, error = hf_diloco(*command)
        assert code == 1
        assert "The syncer does not offer RPC. Use --transport auto or direct" in " ".join((out + error).split())


def test_wrong_token_is_reported(hf_diloco, address, monkeypatch):
    monkeypatch.setenv("HF_DILOCO_TOKEN", "of another run")
    for command in ("status", "doctor"):
        code, out, error = hf_diloco(command, address)
        assert code == 1
        assert "does not accept this learner's token" in out + error


@pytest.mark.parametrize(
    ("content", "mode", "expected"),
    [
        (b"secret", 0o644, "NOT OK  token .*chmod 600"),
        (b"secret." + b"0" * 59, 0o600, "NOT OK  token .*damaged"),
        (b"", 0o600, "NOT OK  token .*is empty"),
        ("secret\r\n".encode("utf-8-sig"), 0o600, "ok      token"),
        ("secret\r\n".encode("utf-16"), 0o600, "ok      token"),
    ],
)
def test_doctor_validates_copied_token_file(hf_diloco, address, tmp_path, monkeypatch, content, mode, expected):
    (tmp_path / "copy").write_bytes(content)
    (tmp_path / "copy").chmod(mode)
    monkeypatch.delenv("HF_DILOCO_TOKEN")
    monkeypatch.setenv("HF_DILOCO_TOKEN_FILE", str(tmp_path / "copy"))
    assert re.search(expected, hf_diloco("doctor", address)[1])


def test_failed_transfer_is_reported(hf_diloco, check_transfer):
    check_transfer.side_effect = OSError("no shared memory")
    code, out, _ = hf_diloco("doctor")
    assert code == 1
    assert re.search("NOT OK  transfer .*no shared memory", out)


def test_unreachable_syncer_is_reported(hf_diloco, monkeypatch):
    monkeypatch.setenv("HF_DILOCO_TOKEN", "secret")
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    assert "refuses connections" in hf_diloco("doctor", address)[1]
    assert f"hf-diloco doctor {address}" in hf_diloco("status", address)[2]
