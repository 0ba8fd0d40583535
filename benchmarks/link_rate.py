"""Measure the RPC connection on loopback: throughput, latency, and the time to reconnect after a process is killed.

    python benchmarks/link_rate.py

Transfer times are also given relative to the time needed to copy the payload in memory, because this ratio varies less
between machines.
"""

from __future__ import annotations

import argparse
import statistics
import timeit
from collections.abc import Callable
from functools import partial

import psutil
import torch

from hf_diloco.core.messages import Notice
from hf_diloco.links.base import LinkDown, LinkUp, Received
from hf_diloco.links.loopback_check import connected_pair, wait_for

MESSAGE = Notice(text="benchmark")


def median_seconds(action: Callable[[], object], num_repeats: int) -> float:
    action()  # the first transfer allocates shared memory
    return statistics.median(timeit.repeat(action, number=1, repeat=num_repeats))


def kill_child(name: str) -> None:
    """Kill the most recently started child process with the given name."""
    children = psutil.Process().children(recursive=True)
    max((child for child in children if child.name() == name), key=psutil.Process.create_time).kill()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=int, nargs="+", default=[1, 8, 100], help="Payload sizes.")
    parser.add_argument("--num-repeats", type=int, default=9)
    options = parser.parse_args()
    torch.set_num_threads(1)
    with connected_pair() as (syncer, learner):

        def upload(payload: torch.Tensor | None = None) -> None:
            learner.send(MESSAGE, payload)
            wait_for(syncer, Received).release()

        def download(payload: torch.Tensor | None = None) -> None:
            syncer.send([0], MESSAGE, payload)
            wait_for(learner, Received).release()

        for megabytes in options.megabytes:
            payload = torch.ones(megabytes * 10**6, dtype=torch.uint8)
            copy_seconds = median_seconds(partial(torch.empty_like(payload).copy_, payload), options.num_repeats)
            for transfer in (upload, download):
                seconds = median_seconds(partial(transfer, payload), options.num_repeats)
                print(
                    f"{transfer.__name__} of {megabytes} MB: {megabytes / seconds:.0f} MB/s, "
                    f"{seconds / copy_seconds:.1f} times a memory copy"
                )
        seconds = median_seconds(lambda: (upload(), download()), 10 * options.num_repeats)
        print(f"round trip without a payload: {seconds * 1e3:.2f} ms")
        for role, name in (("client", "hfd-courier"), ("server", "hfd-gateway")):
            kill_child(name)
            down, up = (timeit.timeit(partial(wait_for, learner, kind), number=1) for kind in (LinkDown, LinkUp))
            print(f"RPC {role} killed: detected in {down * 1e3:.0f} ms, reconnected {up * 1e3:.0f} ms later")


if __name__ == "__main__":
    main()
