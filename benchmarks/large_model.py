"""Measure the syncer's peak memory with a large model. No model is loaded or trained.

    python benchmarks/large_model.py [--model 1B] [--learners 4]

The syncer is real, including checkpoints, journal, tape and export. The learners are scripted in the same process and
answer with random updates, so the buffers of network connections are not included. They join, each fragment is merged
about twice, and the syncer stops. A second process resumes the run, merges once more and exports the model.

Exits with code 1 if a process exceeds 13 bytes per parameter. Below a billion parameters, Python and the working
buffers are still allowed 1 GB.
"""

from __future__ import annotations

import argparse
import json
import resource
import subprocess
import sys
import tempfile
import time
from collections import deque
from collections.abc import Mapping
from pathlib import Path

import torch
from torch import Tensor

import hf_diloco
from hf_diloco import SyncerConfig
from hf_diloco.core import messages as ms
from hf_diloco.core.codec import encode, encoded_size
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.links.base import LinkEvent, LinkUp, Received
from hf_diloco.model.shapes import trained_shapes
from hf_diloco.simulate.plan import Needs
from hf_diloco.syncer.disk.run_directory import RunDirectory
from hf_diloco.syncer.service import Syncer

_EMPTY = torch.empty(0, dtype=torch.uint8)


class ScriptedLearners:
    """All links and learners, as the syncer sees them. After ``num_merges`` they stop it."""

    address = "scripted:1"

    def __init__(self, shapes: Mapping[str, tuple[int, ...]], num_learners: int, num_merges: int) -> None:
        self._shapes = shapes
        self._everybody = range(num_learners)
        self._merges_left = num_merges
        self._events: deque[LinkEvent] = deque()
        self._held: dict[tuple[int, int], ms.Version] = {}  # by learner and fragment
        self._payload = _EMPTY  # shared by all updates
        self._step, self._waits_for = 0, set(self._everybody)
        self.syncer: Syncer | None = None

    def open(self) -> None:
        for who in self._everybody:
            hello = ms.Hello(
                incarnation=f"{time.time_ns()}", host="here", shapes=tuple(self._shapes.items()),
                constants_digest="", total_steps=10**6, num_shards=len(self._everybody), global_step=0, held=(),
                library_version=hf_diloco.__version__,
            )  # fmt: skip
            self._events += [LinkUp(who), Received(who, hello)]

    def send(self, learner_ids: list[int], message: ms.Message, payload: Tensor | None = None) -> None:
        for who in learner_ids:
            self._answer(who, message)

    def _answer(self, who: int, message: ms.Message) -> None:
        if isinstance(message, ms.Welcome):
            self._layout = FragmentLayout.build(self._shapes, message.num_fragments)
            self._step, self._format = message.outer_step, message.wire_format
        elif isinstance(message, ms.SendValues):
            values = torch.randn(max(fragment.num_parameters for fragment in self._layout.fragments)).view(torch.uint8)
            for fragment in self._layout.fragments:
                supply = ms.SupplyFragment(fragment_index=fragment.index)
                self._say(who, supply, values[: 4 * fragment.num_parameters])
            self._say(who, ms.Supplied(), _EMPTY)
        elif isinstance(message, ms.Start):
            self._done(who)
        elif isinstance(message, ms.Ask):
            self._update(who, message)
        elif isinstance(message, ms.Publication) and message.is_offer and message.version.incarnation > 1:
            self._say(who, ms.NeedFull(fragment_index=message.fragment_index))
        elif isinstance(message, ms.Publication):
            index, version = message.fragment_index, message.version
            self._held[who, index] = version
            self._say(who, ms.Applied(fragment_index=index, version=version, digest=message.digest))
            if message.base is not None:  # not one of those that they join with
                self._done(who)

    def _update(self, who: int, ask: ms.Ask) -> None:
        size = self._layout.fragments[ask.fragment_index].num_parameters
        if not self._payload.numel():
            largest = max(fragment.num_parameters for fragment in self._layout.fragments)
            self._payload = encode(torch.randn(largest).mul_(1e-3), self._format)
        update = ms.Update(
            round=ask.round, fragment_index=ask.fragment_index, update_id=f"{who}/{ask.round.number}", steps=24,
            tokens=24_000 + who, anchor=self._held[who, ask.fragment_index], wire_format=self._format, held_seconds=0.0,
        )  # fmt: skip
        self._say(who, update, self._payload[: encoded_size(size, self._format)])

    def _done(self, who: int) -> None:
        """All take the next step when all have the last merge."""
        self._waits_for.discard(who)
        if self._waits_for:
            return
        self._waits_for, self._step, self._merges_left = set(self._everybody), self._step + 1, self._merges_left - 1
        if self._merges_left < 0:
            assert self.syncer is not None
            self.syncer.stop()
        for learner in self._everybody:
            steps = self._step
            self._say(learner, ms.Progress(global_step=steps, steps=steps, tokens=1000 * steps, step_seconds=0.01))

    def _say(self, who: int, message: ms.Message, payload: Tensor | None = None) -> None:
        self._events.append(Received(who, message, payload))

    def receive(self, timeout_seconds: float) -> LinkEvent | None:
        if self._events:
            return self._events.popleft()
        time.sleep(min(timeout_seconds, 0.01))
        return None

    def drop(self, learner_id: int, reason: str) -> None:
        raise SystemExit(f"learner {learner_id} is sent away: {reason}")

    def close(self, *, drain_seconds: float = 0.0) -> None:
        pass


def be_syncer(directory: Path, model: str, num_learners: int, turns: int) -> None:
    """One process of the syncer, through so many merges of each fragment. Prints its largest memory."""
    config = _config(num_learners)
    learners = ScriptedLearners(trained_shapes(model), num_learners, turns * config.num_fragments)
    syncer = learners.syncer = Syncer(config, learners, RunDirectory(directory))
    syncer.run()
    merges = json.loads((directory / "status.json").read_text())["merges"]
    print(json.dumps([merges, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024]))


def _config(num_learners: int) -> SyncerConfig:
    return SyncerConfig(expected_learners=num_learners, min_quorum=num_learners, keep_checkpoints=1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="1B", help="a number of parameters, or what `hf-diloco plan` takes")
    parser.add_argument("--learners", type=int, default=4)
    parser.add_argument("--be-syncer", nargs=2, metavar=("RUN_DIR", "TURNS"), help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.be_syncer:
        be_syncer(Path(options.be_syncer[0]), options.model, options.learners, int(options.be_syncer[1]))
        return
    needs = Needs(trained_shapes(options.model), _config(options.learners), options.learners)
    num_parameters = needs.layout.num_parameters
    planned = needs.memory - needs.network_memory
    largest = 0
    with tempfile.TemporaryDirectory() as path:
        for name, turns in (("new run", 2), ("resumed", 1)):
            command = [sys.executable, __file__, "--model", options.model, "--learners", str(options.learners)]
            began = time.monotonic()
            output = subprocess.run([*command, "--be-syncer", path, str(turns)], check=True, stdout=subprocess.PIPE)
            merges, memory = json.loads(output.stdout.splitlines()[-1])
            largest = max(largest, memory)
            print(
                f"{name}: {merges} merges, {time.monotonic() - began:.0f} s, peak {memory / 1e9:.2f} GB, "
                f"{memory / num_parameters:.2f} bytes per parameter (plan: {planned / 1e9:.2f} GB)",
                flush=True,
            )
    sys.exit(largest > 12 * num_parameters + max(num_parameters, 10**9))


if __name__ == "__main__":
    main()
