"""Tests with tinyproxy and microsocks, from a network namespace that has no route to the syncer."""

import contextlib
import errno
import shutil
import socket
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
from elsewhere import DistantLearnerLink, Network
from links_world import TOKEN, is_whole, payload_of, port_of, signed, syncer_with_tls, until
from recorder import Recorder
from support.children import DEADLINE_SECONDS, Process, wait_until

from hf_diloco.cli.commands import doctor
from hf_diloco.errors import DiLoCoError
from hf_diloco.links.base import LinkUp, Received
from hf_diloco.links.port.route import PROXY_VARIABLE
from hf_diloco.links.torch_rpc import SERVER_ROLE
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.syncer.monitoring.status import ask_status

pytestmark = [pytest.mark.distributed, pytest.mark.long]

PASSWORD = "open-sesame"
SCHEMES = ("http", "socks5")
TRAIN = Path(__file__).parents[1] / "platforms" / "train_counting.py"


@pytest.fixture(autouse=True)
def no_exemptions(monkeypatch):
    for name in ("NO_PROXY", "no_proxy"):
        monkeypatch.setenv(name, "")


def free_port(host):
    with socket.create_server((host, 0)) as probe:
        return probe.getsockname()[1]


@contextlib.contextmanager
def proxy_server(scheme, host, directory, *rules):
    """Run a proxy that requires a password, and yield its address."""
    port = free_port(host)
    if scheme == "http":
        lines = [f"Listen {host}", f"Port {port}", "Timeout 600", f"BasicAuth me {PASSWORD}", *rules]
        (config := directory / f"tinyproxy-{port}.conf").write_text("\n".join(lines) + "\n")
        command = ["tinyproxy", "-d", "-c", str(config)]
    else:
        command = ["microsocks", "-i", host, "-p", str(port), "-u", "me", "-P", PASSWORD]
    if not shutil.which(command[0]):
        pytest.skip("needs the Debian packages tinyproxy-bin and microsocks")
    with psutil.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
        try:
            wait_until(lambda: any(one.status == "LISTEN" for one in server.net_connections()), "the proxy")
            yield f"{host}:{port}"
        finally:
            server.kill()


@pytest.fixture
def site(tmp_path):
    """The learners' network, a proxy of each kind in it, and an address of this host that only the proxies reach."""
    with closing(Network()) as network, closing(Network()) as other, contextlib.ExitStack() as stack:

        def has_no_route():
            with socket.socket() as sock:
                assert sock.connect_ex((other.address, 9)) == errno.ENETUNREACH

        network.run(has_no_route)
        proxies = {scheme: stack.enter_context(proxy_server(scheme, network.address, tmp_path)) for scheme in SCHEMES}
        urls = {scheme: f"{scheme}://me:{PASSWORD}@{address}" for scheme, address in proxies.items()}
        yield SimpleNamespace(network=network, syncer_host=other.address, proxies=proxies, urls=urls)


def test_learners_train_through_both_proxies_on_both_transports(site, tmp_path):
    address = f"{site.syncer_host}:{free_port(site.syncer_host)}"
    directory = RunDirectory(tmp_path / "run")
    directory.read_or_make_token()
    options = ["--listen", address, "--run-dir", directory.path, "--expected-learners", 4, "--min-quorum", 4]
    command = [sys.executable, "-m", "hf_diloco.cli.main", "syncer", *options]
    processes = [Process(command, tmp_path / "syncer.txt", {"HF_DILOCO_TRANSPORT": "rpc"}, rpc_role=SERVER_ROLE)]
    try:
        for learner_id, transport in enumerate(["rpc", "rpc", "direct", "direct"]):
            environment = {
                "HF_DILOCO_SYNCER": address,
                "HF_DILOCO_TOKEN_FILE": str(directory.token),
                "HF_DILOCO_LEARNER_ID": str(learner_id),
                "HF_DILOCO_TRANSPORT": transport,
                "HF_DILOCO_JOIN_TIMEOUT_SECONDS": str(DEADLINE_SECONDS),
                PROXY_VARIABLE: site.urls[SCHEMES[learner_id % 2]],
            }
            command = [sys.executable, Path(__file__).with_name("in_namespace.py"), TRAIN, "--max-steps", 40]
            with open(site.network.path, "rb") as namespace:
                log, fds = tmp_path / f"learner-{learner_id}.txt", [namespace.fileno()] * 2
                processes.append(Process(command, log, environment, directory=tmp_path, fds=fds))
        wait_until(lambda: any(map(Process.poll, processes)) or not any(map(Process.running, processes)), "the run")
        for process in sorted(processes, key=Process.running):
            assert process.wait() == 0, process.tail()
            assert PASSWORD not in process.log.read_text()
    finally:
        for process in processes:
            process.kill()
    status = directory.load_status()
    assert status.state == "finished"
    assert [learner.tokens_merged > 0 for learner in status.learners] == [True] * 4


@pytest.mark.parametrize(("scheme", "transport"), [("http", "rpc"), ("socks5", "direct")])
def test_distant_syncer_behind_a_near_proxy_gets_several_tls_streams(site, tmp_path, monkeypatch, scheme, transport):
    monkeypatch.setenv(PROXY_VARIABLE, site.urls[scheme])
    syncer, token = syncer_with_tls(tmp_path, 60.0, transport)
    word, payload = bytes(payload_of(32).tolist()), payload_of(32).repeat(1 << 15)
    with closing(syncer):
        syncer.open()
        with (
            closing(Recorder(site.syncer_host, ("127.0.0.1", port_of(syncer)), word, delay_seconds=0.025)) as path,
            closing(DistantLearnerLink(site.syncer_host, path.port, token, 0, "a", transport=transport)) as link,
        ):
            link.network = site.network
            link.open()
            until(link, LinkUp)
            link.send(signed(payload), payload)
            received = until(syncer, Received)
            assert is_whole(received)
            received.release()
            num_nearby = {"rpc": 10, "direct": 2}[transport]
            assert len(path.first_bytes) >= num_nearby + 3  # 50 ms need 4 streams instead of 1
            assert set(path.first_bytes) == {b"\x16"}
            assert not path.saw_plaintext


def test_errors_name_the_proxy_but_not_its_credentials(site, tmp_path, monkeypatch):
    syncer, token = syncer_with_tls(tmp_path, transport="direct")
    host = site.network.address
    with closing(syncer), proxy_server("http", host, tmp_path, "ConnectPort 443") as strict:
        syncer.open()
        address, closed = f"{site.syncer_host}:{port_of(syncer)}", f"{site.syncer_host}:{free_port(site.syncer_host)}"
        cases = [
            ("http", f"me:{PASSWORD}@", strict, address, token, "refuses connections to"),
            ("http", f"me:{PASSWORD}@", f"{host}:{free_port(host)}", address, token, "is unreachable"),
        ]
        for scheme, proxy in site.proxies.items():
            cases += [
                (scheme, "", proxy, address, token, "requires a password"),
                (scheme, f"me:{PASSWORD}2@", proxy, address, token, "rejected the user name or password"),
                (scheme, f"me:{PASSWORD}@", proxy, closed, token, "cannot connect to"),
                (scheme, f"me:{PASSWORD}@", proxy, address, TOKEN, "require TLS"),
            ]

        def check():
            for scheme, login, proxy, target, text, problem in cases:
                monkeypatch.setenv(PROXY_VARIABLE, f"{scheme}://{login}{proxy}")
                monkeypatch.setenv("HF_DILOCO_TOKEN", text)
                with pytest.raises(DiLoCoError) as caught:
                    ask_status(target)
                port = int(target.rpartition(":")[2])
                with closing(DistantLearnerLink(site.syncer_host, port, text, 0, "a", transport="direct")) as link:
                    link.network = site.network
                    link.open()
                    of_learner = wait_until(link.last_error, "an error")
                for message in (str(caught.value), of_learner, str(list(doctor._network(target)))):
                    assert f"proxy {scheme}://{proxy} {problem}" in message
                    assert PASSWORD not in message
            monkeypatch.setenv("HF_DILOCO_TOKEN", token)
            assert ask_status(address) == {}
            findings = {name: remedy for name, _, remedy in doctor._network(address)}
            assert findings["proxy"] == findings["token"] == findings["latency"] == ""

        site.network.run(check)
