"""Tests for a learner on a Linux virtual network (veth, nftables, tbf) with a firewall, partitions and rate limits."""

import os
import shutil
import signal
import subprocess
import sys
import uuid
from collections.abc import Iterator
from typing import Any

import pytest
from processes import Run
from support.children import wait_until

NEEDED = ("ip", "nft", "tc")
pytestmark = [
    pytest.mark.distributed,
    pytest.mark.alone,
    pytest.mark.long,
    pytest.mark.skipif(os.geteuid() != 0, reason="takes root"),
    pytest.mark.skipif(not all(map(shutil.which, NEEDED)), reason=f"takes {', '.join(NEEDED)} (iproute2, nftables)"),
]

FIREWALL = """
table inet hfd {
  chain input { type filter hook input priority 0; policy drop; iif lo accept; ct state established,related accept; }
}"""
CUT = """
table inet cut {
  chain input { type filter hook input priority -10; policy drop; iif lo accept; }
  chain output { type filter hook output priority -10; policy drop; oif lo accept; }
}"""


class Network:
    """A network namespace with a single link to the host. The ``host`` attribute is the host's IP address."""

    def __init__(self) -> None:
        name = uuid.uuid4().hex[:6]
        self.namespace = f"hfd-{name}"
        self.outside = f"hfdo{name}"
        self.inside = f"hfdi{name}"
        subnet = f"10.213.{int(name[:2], 16)}"
        self.host, self.learner = f"{subnet}.1", f"{subnet}.2"
        run("ip", "netns", "add", self.namespace)
        run("ip", "link", "add", self.outside, "type", "veth", "peer", "name", self.inside, "netns", self.namespace)
        run("ip", "addr", "add", f"{self.host}/24", "dev", self.outside)
        run("ip", "link", "set", self.outside, "up")
        self.run("ip", "addr", "add", f"{self.learner}/24", "dev", self.inside)
        for device in ("lo", self.inside):
            self.run("ip", "link", "set", device, "up")

    def run(self, *command: str, given: str | None = None) -> None:
        run("ip", "netns", "exec", self.namespace, *command, given=given)

    def firewall(self, rules: str) -> None:
        self.run("nft", "-f", "-", given=rules)

    def end(self) -> None:
        run("ip", "netns", "del", self.namespace)  # also removes the link


def run(*command: str, given: str | None = None) -> None:
    done = subprocess.run(command, input=given, capture_output=True, text=True, check=False)
    if done.returncode and "Operation not permitted" in done.stderr:
        pytest.skip(f"not allowed here: {' '.join(command)}")
    assert done.returncode == 0, f"{' '.join(command)}: {done.stderr}"


@pytest.fixture
def network() -> Iterator[Network]:
    made = Network()
    yield made
    made.end()


def merges(run: Run, start: int, learner_id: int) -> int:
    return sum(any(who["learner_id"] == learner_id for who in line["participants"]) for line in run.rounds()[start:])


def until_merged(run: Run, learner_id: int, count: int = 3) -> None:
    start = len(run.rounds())
    wait_until(lambda: merges(run, start, learner_id) >= count, f"merges of learner {learner_id}")


def test_learner_survives_partition_and_low_bandwidth(start_run: Any, network: Network) -> None:
    network.firewall(FIREWALL)
    run = start_run(
        expected_learners=2, num_fragments=6, sync_every=24, link_timeout_seconds=4, listen=f"{network.host}:0"
    )
    run.start_learner(0, step_seconds=0.15, max_steps=4000)
    inside = ("ip", "netns", "exec", network.namespace, sys.executable)
    learner = run.start_learner(1, launcher=inside, step_seconds=0.15, max_steps=4000)
    until_merged(run, 1)
    assert merges(run, 0, 0)
    (join,) = (line for line in run.tape() if line["kind"] == "join" and line["learner_id"] == 1)

    start = len(run.tape())
    network.firewall(CUT)
    wait_until(lambda: any(line["kind"] == "leave" for line in run.tape()[start:]), "the syncer to notice")
    until_merged(run, 0)
    network.run("nft", "delete", "table", "inet", "cut")
    until_merged(run, 1)

    for command in ("add", "del"):  # limit the link to 50 kB/s with up to 400 ms of queue, then restore it
        limit = ("tbf", "rate", "400kbit", "burst", "4kb", "latency", "400ms") if command == "add" else ()
        network.run("tc", "qdisc", command, "dev", network.inside, "root", *limit)
        until_merged(run, 1)
        until_merged(run, 0)
    incarnations = {line["incarnation"] for line in run.tape() if line["kind"] == "join" and line["learner_id"] == 1}
    assert incarnations == {join["incarnation"]}, "the learner was lost"
    assert learner.running()
    for process in (*run.learners.values(), run.syncer):
        process.signal(signal.SIGKILL)


def test_firewall_blocks_inbound_connections(network: Network) -> None:
    """Check that the firewall used in the partition test really blocks inbound connections."""
    listener = subprocess.Popen(
        ["ip", "netns", "exec", network.namespace, sys.executable, "-c",
         "import socket; s = socket.create_server(('0.0.0.0', 4711)); print('here', flush=True); s.accept()"],
        stdout=subprocess.PIPE, text=True,
    )  # fmt: skip
    try:
        assert listener.stdout is not None
        assert listener.stdout.readline() == "here\n"
        network.firewall(FIREWALL)
        call = f"import socket; socket.create_connection(('{network.learner}', 4711), 2)"
        done = subprocess.run([sys.executable, "-c", call], capture_output=True, text=True, check=False)
        assert "timed out" in done.stderr
        network.run("nft", "delete", "table", "inet", "hfd")
        assert subprocess.run([sys.executable, "-c", call], capture_output=True, check=False).returncode == 0
    finally:
        listener.kill()
        listener.wait()
        assert listener.stdout is not None
        listener.stdout.close()
