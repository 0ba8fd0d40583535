"""Compare the transports on an emulated long-distance path, with TLS and default TCP settings.

    python benchmarks/network/transports.py throughput
    python benchmarks/network/transports.py steps --mbps 20
    python benchmarks/network/transports.py latency --mbps 0.5 --round-trip-ms 40 --seconds 60

Needs root, gcc and iproute2. The syncer's end and the learner's end run in two network namespaces, which long_path.c
connects with an MTU of 9,000 bytes.

`throughput` sends the same bytes over one plain socket, eight plain sockets and each transport, on new connections. CPU
time and memory (PSS) cover an end and its helper processes. Memory is what the idle connection adds after the transfer.

`steps` trains a small network on one thread while the link is saturated in both directions. Its small operations stand
in for a trainer that launches GPU kernels and so needs the GIL all the time. It takes turns with an identical process
without a link, on a core that only these two threads use. Time lost to other programs is subtracted. With
`--transports rpc`, the script also runs on earlier releases.

`latency` fills a new connection in both directions, and measures the round trip of small messages meanwhile.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import multiprocessing
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import psutil
import torch
from emulated_path import NEAR, Link, emulated_path

from hf_diloco.links import learner_end, syncer_end
from hf_diloco.links.base import LinkUp, Received
from hf_diloco.links.loopback_check import wait_for
from hf_diloco.links.port.token import make_certificate, write_token
from hf_diloco.protocol.messages import Notice

PLAIN_PORT = 7000
STEPS_PER_TURN = 10
NUM_IN_FLIGHT = 6
PING_PAUSE_SECONDS = 0.25
COMMAND = [sys.executable, str(Path(__file__).resolve()), *sys.argv[1:]]


def own_processes() -> list[psutil.Process]:
    """Return this process and the helper processes of its end of the link."""
    helpers = [child for child in psutil.Process().children() if child.name().startswith("hfd-")]
    return [psutil.Process(), *helpers, *(fork for helper in helpers for fork in helper.children())]


def cpu_seconds() -> float:
    return sum(sum(process.cpu_times()[:2]) for process in own_processes())


def memory_bytes() -> int:
    return sum(process.memory_full_info().pss for process in own_processes())


def preempted_seconds() -> float:
    """Return how long this thread has waited for a core. Waiting for the GIL is not included."""
    return int(Path("/proc/thread-self/schedstat").read_text().split()[1]) / 1e9


def seconds_of(action: Callable[[], object]) -> float:
    began = time.monotonic()
    action()
    return time.monotonic() - began


def move_plain(sock: socket.socket, num_bytes: int, *, sends: bool) -> None:
    """Send or receive the bytes, with a confirmation."""
    block = bytearray(1 << 20)
    while num_bytes > 0:
        num_bytes -= sock.send(memoryview(block)[:num_bytes]) if sends else sock.recv_into(block) or num_bytes
    sock.recv(1) if sends else sock.sendall(b"+")


def serve_plain(listener: socket.socket) -> None:
    def serve(sock: socket.socket) -> None:
        with sock:
            direction, size = sock.recv(32, socket.MSG_WAITALL).split()
            move_plain(sock, int(size), sends=direction == b"down")

    while True:
        threading.Thread(target=serve, args=(listener.accept()[0],), daemon=True).start()


def plain_seconds(direction: str, num_sockets: int, num_bytes: int) -> float:
    def move(sock: socket.socket) -> None:
        with sock:
            sock.sendall(f"{direction} {num_bytes // num_sockets}".ljust(32).encode())
            move_plain(sock, num_bytes // num_sockets, sends=direction == "up")

    socks = [socket.create_connection((NEAR, PLAIN_PORT)) for _ in range(num_sockets)]
    with ThreadPoolExecutor(num_sockets) as pool:
        return seconds_of(lambda: list(pool.map(move, socks)))


def learner_throughput(link: Any, options: argparse.Namespace) -> dict[str, float]:
    payload = torch.ones(options.megabytes * 10**6, dtype=torch.uint8)

    def upload() -> None:
        for _ in range(options.num_payloads):
            link.send(Notice(text="discard"), payload)
        link.send(Notice(text="echo"), payload[:0])
        wait_for(link, Received)

    def download() -> None:
        link.send(Notice(text="download"))
        for _ in range(options.num_payloads):
            wait_for(link, Received).release()

    before = cpu_seconds()
    return {"up": seconds_of(upload), "down": seconds_of(download), "cpu": cpu_seconds() - before}


def learner_latency(link: Any, options: argparse.Namespace) -> dict[str, float]:
    payload = torch.ones(latency_payload_bytes(options), dtype=torch.uint8)
    began = time.monotonic()
    link.send(Notice(text="download"))
    for _ in range(options.num_payloads):
        link.send(Notice(text="discard"), payload)
    link.send(Notice(text="echo"), payload[:0])
    round_trips = []
    num_missing = options.num_payloads + 1
    while num_missing:
        time.sleep(PING_PAUSE_SECONDS)
        sent_at = time.monotonic()
        link.send(Notice(text="echo"))
        while isinstance(event := link.receive(10 * options.seconds), Received) and event.payload is not None:
            num_missing -= 1
            event.release()
        if not isinstance(event, Received):
            raise SystemExit(f"The connection failed after {time.monotonic() - began:.0f} s: {event}")
        round_trips.append(time.monotonic() - sent_at)
    used = options.seconds / (time.monotonic() - began)
    return {"median": statistics.median(round_trips), "longest": max(round_trips), "used": used}


def latency_payload_bytes(options: argparse.Namespace) -> int:
    return round(options.mbps * 1e6 / 8 * options.seconds / options.num_payloads)


def make_trainer(core: int) -> Callable[[], tuple[int, float]]:
    """Return a function that trains for one turn, and returns its steps and seconds."""
    model = torch.nn.Sequential(*(layer for _ in range(16) for layer in (torch.nn.Linear(128, 128), torch.nn.GELU())))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.0)
    batch = torch.randn(32, 128)

    def train() -> tuple[int, float]:
        os.sched_setaffinity(0, {core})  # of this thread only
        began = time.monotonic() - preempted_seconds()
        for _ in range(STEPS_PER_TURN):
            model(batch).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        return STEPS_PER_TURN, time.monotonic() - preempted_seconds() - began

    return train


def start_control(train: Callable[[], tuple[int, float]]) -> Connection:
    """Fork a process that trains for one turn whenever it is asked."""
    ours, theirs = multiprocessing.Pipe()

    def serve() -> None:
        while theirs.recv():
            theirs.send(train())

    multiprocessing.get_context("fork").Process(target=serve, daemon=True).start()
    return ours


def learner_steps(
    link: Any, options: argparse.Namespace, train: Callable[[], tuple[int, float]], control: Connection
) -> dict[str, float]:
    payload = torch.ones(round(options.mbps * 1e6 / 8 / 2), dtype=torch.uint8)  # half a second
    is_over = threading.Event()
    arrivals = []

    def exchange() -> None:
        for _ in range(NUM_IN_FLIGHT):
            link.send(Notice(text="echo"), payload)
        while not is_over.is_set():
            wait_for(link, Received).release()
            arrivals.append(time.monotonic())
            link.send(Notice(text="echo"), payload)
        for _ in range(NUM_IN_FLIGHT):
            wait_for(link, Received).release()

    def take_turns() -> list[tuple[int, float]]:
        control.send(True)
        return [control.recv(), train()]

    thread = threading.Thread(target=exchange)
    thread.start()
    while len(arrivals) < 2:
        take_turns()
    first = len(arrivals) - 1
    turns = []
    while arrivals[-1] - arrivals[first] < options.seconds:
        turns.append(take_turns())
    mbps = 8e-6 * payload.numel() * (len(arrivals) - 1 - first) / (arrivals[-1] - arrivals[first])
    is_over.set()
    thread.join()
    idle, busy = (
        sum(steps for steps, _ in own) / sum(seconds for _, seconds in own) for own in zip(*turns, strict=True)
    )
    return {"idle": idle, "busy": busy, "mbps": mbps}


def run_learner(options: argparse.Namespace) -> None:
    transport, port, token = options.learner
    if transport == "plain":
        num_bytes = options.megabytes * 10**6 * options.num_payloads
        result = {"1 up": plain_seconds("up", 1, num_bytes)}
        print(json.dumps(result | {f"8 {way}": plain_seconds(way, 8, num_bytes) for way in ("up", "down")}))
        return
    work = learner_latency if options.part == "latency" else learner_throughput
    if options.part == "steps":
        train = make_trainer(options.training_core)
        work = partial(learner_steps, train=train, control=start_control(train))
    before = memory_bytes()
    arguments = (NEAR, int(port), token, 0, "benchmark")
    link = learner_end.NetworkLearnerLink(*arguments, transport=transport)
    with contextlib.closing(link):
        link.open()
        wait_for(link, LinkUp)
        result = work(link, options)
        link.send(Notice(text="done"))
        wait_for(link, Received)
        print(json.dumps(result | {"memory": memory_bytes() - before}))


def run_syncer(transport: str, namespace: str, certificate: Path, options: argparse.Namespace) -> dict[str, float]:
    """Serve one learner process, and return the measurements of both ends."""
    token = write_token("benchmark", certificate.read_text())
    num_bytes = latency_payload_bytes(options) if options.part == "latency" else options.megabytes * 10**6
    payload = torch.ones(num_bytes, dtype=torch.uint8)
    memory = memory_bytes()
    links = syncer_end.NetworkSyncerLinks(NEAR, 0, token, certificate=certificate, transport=transport)
    with contextlib.closing(links):
        links.open()
        learner = start_learner(namespace, transport, links.address.rpartition(":")[2], token)
        wait_for(links, LinkUp)
        before = cpu_seconds()
        while (received := wait_for(links, Received)).message.text != "done":
            if received.message.text == "echo":
                links.send([0], received.message, received.payload)
            elif received.message.text == "download":
                for _ in range(options.num_payloads):
                    links.send([0], received.message, payload)
            received.release()
        own = {"syncer cpu": cpu_seconds() - before, "syncer memory": memory_bytes() - memory}
        links.send([0], received.message)
        return json.loads(learner.communicate()[0]) | own


def start_learner(namespace: str, *arguments: str) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        ["ip", "netns", "exec", namespace, *COMMAND, "--learner", *arguments], stdout=subprocess.PIPE
    )


def compare(options: argparse.Namespace) -> None:
    gigabytes = options.megabytes * options.num_payloads / 1000
    link = Link(options.mbps, options.round_trip_ms, options.loss_percent, options.congestion_control)
    with tempfile.TemporaryDirectory() as name, emulated_path(link, Path(name)) as namespace:
        certificate = Path(name) / "certificate.pem"
        certificate.write_text(make_certificate())
        if options.part == "throughput":
            system = Path("/proc/sys/net/ipv4/tcp_congestion_control").read_text().strip()
            print(f"TCP congestion control: {options.congestion_control or system}")
            threading.Thread(target=serve_plain, args=(socket.create_server((NEAR, PLAIN_PORT)),), daemon=True).start()
            plain = json.loads(start_learner(namespace, "plain", "", "").communicate()[0])
            one, up, down = (8000 * gigabytes / seconds for seconds in plain.values())
            print(f"1 socket: {one:.0f} Mbit/s up\n8 sockets: {up:.0f} Mbit/s up, {down:.0f} Mbit/s down", flush=True)
        for transport in options.transports:
            found = run_syncer(transport, namespace, certificate, options)
            if options.part == "latency":
                print(
                    f"{transport}: small messages return in {found['median']:.2f} s, at most {found['longest']:.2f} s, "
                    f"while payloads use {found['used']:.2f} of the link",
                    flush=True,
                )
                continue
            if options.part == "steps":
                print(
                    f"{transport}: {found['idle']:.1f} steps/s without a link, {found['busy']:.1f} steps/s with "
                    f"{found['mbps']:.1f} Mbit/s each way, ratio {found['busy'] / found['idle']:.3f}"
                )
                continue
            for way in ("up", "down"):
                ratio = plain[f"8 {way}"] / found[way]
                print(f"{transport} {way}: {8000 * gigabytes / found[way]:.0f} Mbit/s, {ratio:.2f} of 8 sockets")
            for end, prefix in (("learner", ""), ("syncer", "syncer ")):
                cpu = found[f"{prefix}cpu"] / (2 * gigabytes)
                print(f"{transport} {end}: {cpu:.2f} CPU s/GB, {found[f'{prefix}memory'] / 1e6:.0f} MB", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=("throughput", "steps", "latency"))
    parser.add_argument("--transports", nargs="+", choices=("direct", "rpc"), default=["direct", "rpc"])
    parser.add_argument("--mbps", type=float, default=1000, help="Rate of the path in each direction.")
    parser.add_argument("--round-trip-ms", type=float, default=100)
    parser.add_argument("--loss-percent", type=float, default=0, help="Share of packets that are dropped at random.")
    parser.add_argument("--congestion-control", help="A TCP algorithm such as cubic. Defaults to the system's.")
    parser.add_argument("--megabytes", type=int, default=64, help="Size of a payload, for throughput.")
    parser.add_argument("--num-payloads", type=int, default=6)
    parser.add_argument("--seconds", type=float, default=8, help="Duration of the measurement, for steps and latency.")
    parser.add_argument("--training-core", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--learner", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    torch.set_num_threads(1)
    if options.learner:
        run_learner(options)
    elif options.training_core is not None:
        compare(options)
    else:
        *other_cores, last_core = sorted(os.sched_getaffinity(0))
        if options.part == "steps" and other_cores:
            os.sched_setaffinity(0, other_cores)
        os.execvp("unshare", ["unshare", "--net", *COMMAND, "--training-core", str(last_core)])


if __name__ == "__main__":
    main()
