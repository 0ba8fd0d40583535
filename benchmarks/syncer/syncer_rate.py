"""Measure how many merges per second a real syncer completes, and compare that with the estimate of `plan`.

    python benchmarks/syncer/syncer_rate.py [--against 58eaa23] [--layers 12] [--learners 8] [--wire-format int4]
        [--network]

The syncer runs its protocol, journal, tape and checkpoints, and uses all cores. Each layer has a Llama's shapes and
16.8 M parameters. The learners are scripted and always have an update ready. The rate is read from the tape, after each
fragment's first merge.

By default the learners are in the syncer's process, so the network and its CPU time are left out, also from the
estimate. With --network they connect over TLS on loopback. Their ends of the connections then share the syncer's cores,
so the estimate counts transfers twice.
"""

import argparse
import json
import math
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from baseline import environments
from scripted_learners import ScriptedLearners

from hf_diloco import DiLoCoPlugin, SyncerConfig
from hf_diloco.cgroups import num_cores
from hf_diloco.learner.joining import rpc_link
from hf_diloco.links.base import LinkUp, Received
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.syncer.service import Syncer

NUM_FRAGMENTS = 24


def shapes_of(options: argparse.Namespace) -> dict[str, tuple[int, ...]]:
    width = options.width
    layer = {
        **dict.fromkeys(("q", "k", "v", "o"), (width, width)),
        **dict.fromkeys(("gate", "up"), (4 * width, width)),
        "down": (width, 4 * width),
        "norm": (width,),
    }
    return {f"{index}.{name}": shape for index in range(options.layers) for name, shape in layer.items()}


def config_of(options: argparse.Namespace) -> SyncerConfig:
    return SyncerConfig(
        expected_learners=options.learners,
        min_quorum=options.learners,
        wire_format=options.wire_format,
        num_fragments=NUM_FRAGMENTS,
        sync_every=NUM_FRAGMENTS,
    )


def scripted(options: argparse.Namespace, stop: Callable[[], None]) -> ScriptedLearners:
    # Two steps per merge keep the next fragment due, so that the syncer never waits.
    learners = ScriptedLearners(shapes_of(options), options.learners, NUM_FRAGMENTS + options.merges, steps_per_merge=2)
    learners.stop = stop
    return learners


class Measured(BaseException):
    """Ends the syncer without its final checkpoint and export."""


def serve(options: argparse.Namespace) -> None:
    def stop() -> None:
        raise Measured

    try:
        Syncer(config_of(options), scripted(options, stop), RunDirectory(options.worker)).run()
    except Measured:
        return


def serve_on_network(options: argparse.Namespace) -> None:
    run_dir = RunDirectory(options.worker)
    flags = (
        f"--listen 127.0.0.1:0 --expected-learners {options.learners} --min-quorum {options.learners} "
        f"--wire-format {options.wire_format} --num-fragments {NUM_FRAGMENTS} --sync-every {NUM_FRAGMENTS} "
        "--link-timeout-seconds 60 --run-dir"
    )
    command = [sys.executable, "-m", "hf_diloco.cli.main", "syncer", *flags.split(), options.worker]
    with ExitStack() as stack:
        syncer = stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL))
        stack.callback(syncer.kill)

        def wait_until(condition: Callable[[], bool]) -> None:
            while not condition():
                if syncer.poll() is not None:
                    sys.exit("The syncer failed.")
                time.sleep(0.05)

        wait_until(lambda: run_dir.tape.exists() and run_dir.tape.read_text().endswith("\n"))
        address = json.loads(run_dir.tape.read_text().splitlines()[0])["address"]
        done = threading.Event()
        learners = scripted(options, done.set)
        lock = threading.Lock()
        links = []
        for learner_id in range(options.learners):
            plugin = DiLoCoPlugin(syncer=address, learner_id=learner_id, token_file=str(run_dir.token))
            links.append(rpc_link(plugin, str(learner_id)))

        def answer(learner_id: int) -> None:
            while not done.is_set():
                event = links[learner_id].receive(0.1)
                with lock:
                    if isinstance(event, LinkUp):
                        links[learner_id].send(learners.hello(str(learner_id)))
                    elif isinstance(event, Received):
                        learners.send([learner_id], event.message)
                        event.release()
                    while learners.events:
                        reply = learners.events.popleft()
                        links[reply.learner_id].send(reply.message, reply.payload)

        for link in links:
            link.open()
            stack.callback(link.close)
        pool = stack.enter_context(ThreadPoolExecutor(options.learners))
        stack.callback(done.set)
        threads = [pool.submit(answer, learner_id) for learner_id in range(options.learners)]
        wait_until(lambda: any(thread.done() for thread in threads))
        done.set()
        for thread in threads:
            thread.result()


def estimate(options: argparse.Namespace) -> float:
    from hf_diloco.tools.simulate.merge_cost import SyncerCpu
    from hf_diloco.tools.simulate.plan import Needs

    needs = Needs(shapes_of(options), config_of(options), options.learners)
    seconds = needs.cpu_seconds(SyncerCpu(num_cores()))
    return 1 / (seconds.merging + (2 * seconds.transfer if options.network else 0))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--layers", type=int, default=12)
    parser.add_argument("--width", type=int, default=1024)
    parser.add_argument("--learners", type=int, default=8)
    parser.add_argument("--wire-format", default="int4")
    parser.add_argument("--merges", type=int, default=48)
    parser.add_argument("--network", action="store_true", help="connect the learners over loopback")
    parser.add_argument("--against", metavar="COMMIT", help="also measure this commit")
    parser.add_argument("--worker", type=Path, metavar="RUN_DIR", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        (serve_on_network if options.network else serve)(options)
        return
    rates = {}
    with environments(options.against) as trees:
        for name, environment in trees.items():
            environment.pop("OMP_NUM_THREADS", None)
            with tempfile.TemporaryDirectory() as directory:
                command = [sys.executable, __file__, *sys.argv[1:], "--worker", directory]
                subprocess.run(command, env=environment, check=True)
                lines = [json.loads(line) for line in Path(directory, "tape.jsonl").read_text().split("\n")[:-1]]
            size = next(line["num_parameters"] for line in lines if line["kind"] == "layout")
            merges = [line for line in lines if line["kind"] == "round"][NUM_FRAGMENTS - 1 :]
            rates[name] = (len(merges) - 1) / (merges[-1]["seconds"] - merges[0]["seconds"])
            busy = statistics.median(line["merge_seconds"] + line.get("update_seconds", math.nan) for line in merges)
            print(
                f"{name}: {rates[name]:.2f} merges per second of {size / 1e6:.0f} M parameters, "
                f"{rates[name] / next(iter(rates.values())):.2f} times {next(iter(rates))}"
                + ("" if math.isnan(busy) else f"; arithmetic takes {1e3 * busy:.0f} ms per merge"),
                flush=True,
            )
    planned = estimate(options)
    print(f"plan: {planned:.2f} merges per second, {planned / rates['current']:.2f} times the measured rate")


if __name__ == "__main__":
    main()
