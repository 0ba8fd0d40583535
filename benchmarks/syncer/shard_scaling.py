"""Measure how merge traffic scales with the number of syncer shards when each syncer host's bandwidth is capped.

    python benchmarks/syncer/shard_scaling.py [--shards 1 4] [--bandwidth-mbps 2] [--seconds 120]

Each shard is a real process with its own directory and network namespace, limited by `tc` in both directions. Learners
use the real protocol over TLS, but perturb their parameters instead of training, and step faster than the syncer can
merge. The default bandwidth is low so that the network, not the CPU, is the limit on a small, idle machine.

Merge traffic is the size of the merged updates plus the fragments sent back to the learners, as recorded on the event
tape. Merges come in bursts, so the measurement must span several cycles through all fragments. As checks, the script
prints the rate in each third of the measurement and the traffic that the network interfaces counted, which includes
headers and control messages.

Requires `ip`, `tc`, `unshare`, `nsenter` and permission to create namespaces. The namespaces have no external network
access. Exits with code 1 if N shards carry less than 0.8 N times the traffic of one, or a shard holds more than 1.2 / N
of the state.
"""

import argparse
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import psutil

from hf_diloco.tools.chaos.network import isolate

ADDRESS = "10.77.0.1:29600"
NUM_FRAGMENTS = 24
START_TIMEOUT_SECONDS = 900
NUM_PERIODS = 3


class Measurement(NamedTuple):
    """The result of one measurement. Rates are summed over all syncer hosts and both directions."""

    period_mbps: list[float]  # merge traffic
    interface_mbps: float
    num_merges: int
    largest_share: float  # of the state


def execute(command: str) -> None:
    subprocess.run(command.split(), check=True)


@contextmanager
def host(index: int) -> Iterator[list[str]]:
    """Create a namespace on the bridge and yield the command prefix that runs a program in it."""
    holder = ["unshare", "--net", "sh", "-c", "echo; exec cat"]
    with subprocess.Popen(holder, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        inside, device = f"nsenter --target {process.pid} --net", f"host{index}"
        execute(f"ip link add {device} type veth peer name eth0 netns {process.pid}")
        execute(f"ip link set {device} master switch up")
        execute(f"{inside} ip address add 10.77.0.{index + 1}/24 dev eth0")
        execute(f"{inside} ip link set lo up")
        execute(f"{inside} ip link set eth0 up")
        yield inside.split()
        execute(f"ip link delete {device}")


def cap(index: int, pid: int, bandwidth_mbps: float) -> None:
    """Limit the upload and download bandwidth of the simulated host that a process runs on."""
    limit = f"root tbf rate {bandwidth_mbps}mbit burst 16kb latency 20ms"
    execute(f"tc qdisc add dev host{index} {limit}")
    execute(f"nsenter --target {pid} --net tc qdisc add dev eth0 {limit}")


def interface_bytes() -> int:
    counters = psutil.net_io_counters(pernic=True, nowrap=False)
    return sum(one.bytes_sent + one.bytes_recv for name, one in counters.items() if name.startswith("host"))


def learn(learner_id: int, token: Path, num_parameters: int, done: threading.Event) -> None:
    import torch

    from hf_diloco import DiLoCoPlugin
    from hf_diloco.learner.leader import Leader
    from hf_diloco.learner.model.parameters import ModelParameters

    torch.set_num_threads(1)
    model = torch.nn.ParameterList(torch.zeros(num_parameters // NUM_FRAGMENTS) for _ in range(NUM_FRAGMENTS))
    plugin = DiLoCoPlugin(
        syncer=ADDRESS, learner_id=learner_id, token_file=str(token), join_timeout_seconds=START_TIMEOUT_SECONDS
    )
    learner = Leader(ModelParameters(model), plugin, total_steps=10**9, num_shards=None)
    try:
        learner.join(interrupted=done.is_set)
        while not done.wait(0.05):
            for parameter in model:
                parameter.data[:16] += 1e-3 * torch.randn(16)
            learner.step(tokens=1)
    finally:
        learner.close()


def measure(num_shards: int, options: argparse.Namespace) -> Measurement:
    from hf_diloco.storage import events
    from hf_diloco.storage.checkpoint import checkpoint_paths
    from hf_diloco.storage.tape import read_events

    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        directories = [root / f"host-{index}" for index in range(num_shards)]
        token, tape = directories[0] / "token", directories[0] / "tape.jsonl"
        log = stack.enter_context((root / "log").open("w"))
        processes, learners = [], []

        def start(index: int, words: str, *paths: object) -> None:
            prefix = stack.enter_context(host(index))
            command = [*prefix, sys.executable, "-m", "hf_diloco.cli.main", *words.split(), *map(str, paths)]
            processes.append(stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log)))
            stack.callback(processes[-1].kill)

        def wait_until(condition: Callable[[], bool]) -> None:
            deadline = time.monotonic() + START_TIMEOUT_SECONDS
            while not condition():
                for learner in learners:
                    if learner.done():
                        learner.result()
                if time.monotonic() > deadline or any(process.poll() is not None for process in processes):
                    sys.exit(f"The syncer failed or stalled:\n{(root / 'log').read_text()[-4000:]}")
                time.sleep(1)

        def merges() -> list[events.Round]:
            return [event for event in read_events(tape) if isinstance(event, events.Round)]

        start(
            0,
            f"syncer --listen {ADDRESS} --syncer-shards {num_shards} --num-fragments {NUM_FRAGMENTS} --sync-every 24 "
            f"--expected-learners {options.learners} --min-quorum {options.learners} --link-timeout-seconds 60 "
            f"--checkpoint-every-seconds {options.seconds / 3} --run-dir",
            directories[0],
        )
        wait_until(tape.exists)
        for index in range(1, num_shards):
            start(index, f"shard {ADDRESS} --index {index} --shard-dir", directories[index], "--token-file", token)
        pool, done = stack.enter_context(ThreadPoolExecutor(options.learners)), threading.Event()
        stack.callback(done.set)
        learners += [
            pool.submit(learn, who, token, int(options.millions * 1e6), done) for who in range(options.learners)
        ]
        wait_until(lambda: len({merge.fragment_index for merge in merges()}) == NUM_FRAGMENTS)
        for index, process in enumerate(processes):
            cap(index, process.pid, options.bandwidth_mbps)
        time.sleep(options.seconds / 4)  # to reach a steady state
        bytes_before, started_at = interface_bytes(), time.time()
        time.sleep(options.seconds)
        interface_mbps = 8e-6 * (interface_bytes() - bytes_before) / (time.time() - started_at)
        origin = next(event.time - event.seconds for event in read_events(tape) if isinstance(event, events.Start))
        period_seconds = options.seconds / NUM_PERIODS
        period_mbps = [0.0] * NUM_PERIODS
        num_merges = 0
        for merge in merges():
            if 0 <= (period := int((origin + merge.seconds - started_at) // period_seconds)) < NUM_PERIODS:
                num_bytes = merge.bytes_received + merge.bytes_published * options.learners
                period_mbps[period] += 8e-6 * num_bytes / period_seconds
                num_merges += 1
        latest = [checkpoint_paths(directory / "checkpoints")[-1] for directory in directories]
        sizes = [sum(file.stat().st_size for file in path.glob("fragment-*")) for path in latest]
        return Measurement(period_mbps, interface_mbps, num_merges, max(sizes) / sum(sizes))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--shards", type=int, nargs="+", default=[1, 4], help="The first is the baseline.")
    parser.add_argument("--bandwidth-mbps", type=float, default=2.0, help="Per syncer host and direction.")
    parser.add_argument("--millions", type=float, default=1.2, help="Parameters of the model.")
    parser.add_argument("--learners", type=int, default=2)
    parser.add_argument("--seconds", type=float, default=120.0, help="Length of each measurement.")
    options = parser.parse_args()
    isolate()  # before torch is imported: a process with threads cannot enter a user namespace
    execute("ip link add switch type bridge")
    execute("ip address add 10.77.0.254/24 dev switch")
    execute("ip link set switch up")
    baseline, has_failed = 0.0, False
    for num_shards in options.shards:
        period_mbps, interface_mbps, num_merges, share = measure(num_shards, options)
        if not num_merges:
            sys.exit(f"No merge finished within {options.seconds:g} s. Raise --seconds or --bandwidth-mbps.")
        rate = sum(period_mbps) / NUM_PERIODS
        baseline = baseline or rate
        utilization = rate / (2 * options.bandwidth_mbps * num_shards)
        print(
            f"--syncer-shards {num_shards}: {rate:.2f} Mbit/s of merge traffic ({utilization:.0%} of the "
            f"caps), {rate / baseline:.2f} times the baseline; largest share of the state {share:.3f}\n"
            f"  {num_merges} merges; by third: {', '.join(f'{one:.2f}' for one in period_mbps)} Mbit/s; "
            f"on the interfaces: {interface_mbps:.2f} Mbit/s",
            flush=True,
        )
        has_failed |= rate / baseline < 0.8 * num_shards / options.shards[0] or share > 1.2 / num_shards
    sys.exit(has_failed)


if __name__ == "__main__":
    main()
