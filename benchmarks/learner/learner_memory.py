"""Measure the peak host memory that a learner adds to its model, in bytes per parameter.

    python benchmarks/learner/learner_memory.py [--millions 500] [--wire-format bf16]

The learner, its RPC processes and the connection are real. A stub syncer runs the real state machine but stores no
model and publishes zeros, so nearly all memory is used by the learner. The first learner uploads its parameters, trains
and leaves. The second downloads them, trains, pauses for an evaluation and finishes the run.

Peak memory is the kernel's high-water mark of the learner's resident memory, including the buffers shared with its RPC
processes, minus its size before joining. The private memory of the RPC processes does not grow with the model and is
printed separately. The exit code is 1 if a peak exceeds --limit.
"""

import argparse
import contextlib
import functools
import re
import secrets
import subprocess
import sys
import tempfile
import time
from collections import deque
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import psutil
import torch

from hf_diloco import DiLoCoPlugin, SyncerConfig
from hf_diloco.algorithm.codec import digest, encoded_size
from hf_diloco.learner.leader import Leader
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.links.base import Received, SyncerLinks
from hf_diloco.links.syncer_end import NetworkSyncerLinks
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.syncer.ending.stages import SaveFinal
from hf_diloco.protocol.syncer.merging.open_rounds import MergeRound
from hf_diloco.protocol.syncer.rounds import Action, Rounds
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.tools.simulate.plan import Needs

NUM_TENSORS = 96
ROW_SIZE = 1024
NUM_STEPS = 16


def resident_bytes(field: str, pid: int | str = "self") -> int:
    match = re.search(rf"{field}:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
    assert match is not None
    return int(match[1]) * 1024


def run_learner(options: argparse.Namespace) -> bool:
    """Print the peak of each phase and return whether all are within the limit."""
    role, address, token_file = options.learner
    shape = (round(options.millions * 1e6 / NUM_TENSORS / ROW_SIZE), ROW_SIZE)
    model = torch.nn.ParameterList(torch.full(shape, float(role == "download")) for _ in range(NUM_TENSORS))
    num_parameters = sum(parameter.numel() for parameter in model.parameters())
    baseline, peaks = resident_bytes("VmRSS"), []

    @contextlib.contextmanager
    def phase(name: str) -> Iterator[None]:
        Path("/proc/self/clear_refs").write_text("5")  # resets the high-water mark
        yield
        peaks.append((resident_bytes("VmHWM") - baseline) / num_parameters)
        print(f"{name:10} {peaks[-1]:.2f} bytes per parameter", flush=True)

    plugin = DiLoCoPlugin(syncer=address, token_file=token_file, learner_id=0, join_timeout_seconds=600)
    learner = Leader(ModelParameters(model), plugin, total_steps=NUM_STEPS, steps_from_epochs=True)
    with contextlib.closing(learner):
        with phase(role):
            assert learner.join()
        with phase("train"):
            for _ in range(NUM_STEPS // 2):
                time.sleep(options.step_seconds)
                learner.step(tokens=1)
        if role == "upload":
            learner.leave("benchmark", permanently=False)
        else:
            with phase("evaluate"), learner.published():
                time.sleep(2 * options.step_seconds)
            children = psutil.Process().children(recursive=True)
            private = sum(resident_bytes("RssAnon", child.pid) for child in children)
            with phase("finish"):
                assert learner.finish()
            print(f"RPC processes: at most {private / 1e6:.0f} MB")
            shapes = {name: parameter.shape for name, parameter in model.named_parameters()}
            needs = Needs(shapes, SyncerConfig(wire_format=options.wire_format), 1)
            planned = (needs.paused_learner_memory - needs.learner_network_memory) / num_parameters
            print(f"plan estimates {planned:.2f} without them")
    return max(peaks) <= options.limit


@functools.cache
def digest_of_zeros(size: int) -> str:
    return digest(torch.zeros(size))


class ZeroSyncer:
    """A stub syncer that implements the protocol for a model whose global parameters are always zero."""

    def __init__(self, config: SyncerConfig, links: SyncerLinks) -> None:
        self._config = config
        self._links = links
        self._rounds: Rounds | None = None
        self.num_merges = 0

    def poll(self) -> None:
        event, now = self._links.receive(0.1), time.monotonic()
        if not isinstance(event, Received):
            self._perform(self._rounds.tick(now) if self._rounds else [])
            return
        event.release()
        if isinstance(event.message, ms.Hello):
            self._run_spec = RunSpec.from_first(self._config, 0, event.message)
            self._rounds = self._rounds or Rounds(self._run_spec.config)
            self._links.send([0], self._run_spec.welcome(1, self._rounds.outer_step))
        assert self._rounds is not None
        self._perform(self._rounds.handle(0, event.message, now))
        if isinstance(event.message, ms.Supplied):
            self._perform(self._rounds.saved(now))

    def _perform(self, actions: list[Action]) -> None:
        queue = deque(actions)
        while queue:
            assert self._rounds is not None
            match queue.popleft():
                case ms.Send(_, ms.Publication() as message):
                    size = self._run_spec.layout.fragments[message.fragment_index].num_parameters
                    wire_format = "fp32" if message.base is None else self._config.wire_format
                    payload = torch.zeros(0 if message.is_offer else encoded_size(size, wire_format), dtype=torch.uint8)
                    self._links.send(
                        [0], replace(message, wire_format=wire_format, digest=digest_of_zeros(size)), payload
                    )
                case ms.Send(_, other):
                    self._links.send([0], other)
                case MergeRound(round=round_id):
                    self.num_merges += 1
                    queue.extend(self._rounds.merged(round_id, time.monotonic()))
                case SaveFinal():
                    queue.extend(self._rounds.saved(time.monotonic()))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--millions", type=float, default=500, help="model size in millions of parameters")
    parser.add_argument("--wire-format", default="bf16")
    parser.add_argument("--step-seconds", type=float, default=2.0, help="duration of an inner step")
    parser.add_argument("--limit", type=float, default=5.5, help="allowed bytes per parameter")
    parser.add_argument("--learner", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.learner:
        sys.exit(not run_learner(options))
    codes = []
    with tempfile.TemporaryDirectory() as path:
        token_file = Path(path, "token")
        token_file.touch(mode=0o600)
        token_file.write_text(secrets.token_hex(16))
        links = NetworkSyncerLinks("127.0.0.1", 0, token_file.read_text(), link_timeout_seconds=60, transport="rpc")
        with contextlib.closing(links):
            links.open()
            syncer = ZeroSyncer(SyncerConfig(wire_format=options.wire_format), links)
            for role in ("upload", "download"):
                child = subprocess.Popen([sys.executable, *sys.argv, "--learner", role, links.address, token_file])
                try:
                    while child.poll() is None:
                        syncer.poll()
                finally:
                    child.kill()
                codes.append(child.wait())
    print(f"{syncer.num_merges} merges")
    sys.exit(any(codes))


if __name__ == "__main__":
    main()
