"""Measures how peak memory and the event tape grow with the length of a run.

A real syncer merges the updates of scripted learners in one process, without a network or distributed data. After each
length, `hf-diloco report` and a replay with the same scripted learners read the whole tape. Each is a new process.
"""

import argparse
import os
import secrets
import subprocess
import sys
import tempfile
from collections import deque
from pathlib import Path

NUM_FRAGMENTS = 24
WIDTH = 16
MEMORY_GROWTH_TARGET = 1.2
TAPE_TARGET = 0.2


class ScriptedLinks:
    """Stands in for the connections and processes of learners that answer at once."""

    address = "127.0.0.1:0"

    def __init__(self, num_learners: int, on_idle) -> None:
        import torch

        from hf_diloco.algorithm.codec import encode

        generator = torch.Generator().manual_seed(0)
        self.updates = [encode(torch.randn(WIDTH, generator=generator) * 1e-3, "bf16") for _ in range(101)]
        self.events, self.on_idle = deque(), on_idle
        self.steps = dict.fromkeys(range(num_learners), 0)
        self.incarnations, self.held, self.began_at = {}, {}, {}

    def start(self, who: int) -> None:
        import hf_diloco
        from hf_diloco.links.base import LinkUp, Received
        from hf_diloco.protocol import messages as ms

        self.steps[who], self.incarnations[who] = 0, secrets.token_hex(6)
        hello = ms.Hello(
            incarnation=self.incarnations[who], host="here", constants_digest="xxh3:0", total_steps=10**9,
            steps_from_epochs=True,
            shapes=tuple((f"{index}.w", (2, WIDTH // 2)) for index in range(NUM_FRAGMENTS)),
            num_shards=len(self.steps), global_step=0, held=(), library_version=hf_diloco.__version__,
        )  # fmt: skip
        self.events += [LinkUp(who), Received(who, hello)]

    def train(self, who: int, steps: int) -> None:
        from hf_diloco.links.base import Received
        from hf_diloco.protocol import messages as ms

        self.steps[who] = steps
        step = self.began_at.get(who, 0) + steps
        loss = 2.5 + (hash((who, step)) % 10**6) / 10**7 / 3
        progress = ms.Progress(global_step=step, steps=steps, tokens=1000 * steps, step_seconds=1.0, loss=loss)
        self.events.append(Received(who, progress))

    def send(self, learner_ids, message, payload=None) -> None:
        from hf_diloco.links.base import Received

        for who in learner_ids:
            self.events.extend(Received(who, *answer) for answer in self._answers(who, message))

    def _answers(self, who: int, message):
        import torch

        from hf_diloco.protocol import messages as ms

        steps = self.steps[who]
        match message:
            case ms.SendValues():
                for index in range(NUM_FRAGMENTS):
                    yield ms.SupplyFragment(fragment_index=index), torch.ones(WIDTH).view(torch.uint8)
                yield ms.Supplied(), torch.empty(0, dtype=torch.uint8)
            case ms.Start():
                self.began_at[who] = message.outer_step
            case ms.TrainUntil():
                self.train(who, message.steps)
            case ms.Ask(round=round_id, fragment_index=index):
                update = ms.Update(
                    round=round_id, fragment_index=index, update_id=f"{self.incarnations[who]}/1.{round_id.number}",
                    steps=24, tokens=24_000, anchor=self.held[who, index], wire_format="bf16", held_seconds=0.0,
                    at_step=steps,
                )  # fmt: skip
                yield update, self.updates[hash((who, steps)) % len(self.updates)]
            case ms.Publication(is_offer=True):
                yield ms.NeedFull(fragment_index=message.fragment_index), None
            case ms.Publication(fragment_index=index, version=version):
                self.held[who, index] = version
                yield ms.Applied(fragment_index=index, version=version, digest=message.digest, at_step=steps), None

    def receive(self, timeout_seconds: float):
        return self.events.popleft() if self.events else self.on_idle()

    def drop(self, who: int, reason: str) -> None:
        sys.exit(f"Learner {who} was dropped: {reason}")

    def _do_nothing(self, *_, **__) -> None:
        pass

    open = close = kill = exit_message = _do_nothing


def serve(run_dir: Path, num_learners: int, num_merges: int) -> None:
    """Start or resume the run, and stop it after ``num_merges`` merges in total. There is one merge per step."""
    from hf_diloco import SyncerConfig
    from hf_diloco.storage.run_directory import RunDirectory
    from hf_diloco.syncer.service import Syncer

    def on_idle() -> None:
        if len(links.began_at) < num_learners:
            return
        if links.began_at[0] + links.steps[0] >= num_merges:
            syncer.stop()
        for who, steps in links.steps.items():
            links.train(who, steps + 1)

    links = ScriptedLinks(num_learners, on_idle)
    for who in range(num_learners):
        links.start(who)
    config = SyncerConfig(expected_learners=num_learners, num_fragments=NUM_FRAGMENTS, sync_every=NUM_FRAGMENTS)
    syncer = Syncer(config, links, RunDirectory(run_dir))
    syncer.run()


def replay(run_dir: Path, num_learners: int) -> None:
    """Replay the run as `hf-diloco replay` does, which verifies the digest of every merge."""
    from hf_diloco.storage.tape import read_events
    from hf_diloco.tools.simulate.recording import Recording
    from hf_diloco.tools.simulate.replay import Replay

    links, verified = ScriptedLinks(num_learners, lambda: None), iter(range(1, sys.maxsize))
    recording = Recording(read_events(run_dir / "tape.jsonl"))
    Replay(recording, links, links, verified.__next__).run()
    assert next(verified) > recording.num_merges


def peak_megabytes(*arguments: object) -> float:
    """Run Python in a new process, and return its peak resident memory."""
    with subprocess.Popen([sys.executable, *map(str, arguments)], stdout=subprocess.DEVNULL) as process:
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        sys.exit(f"{arguments} failed.")
    return usage.ru_maxrss * 1024 / 1e6


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--merges", type=int, nargs=2, default=[10_000, 100_000], help="The two lengths to compare.")
    parser.add_argument("--learners", type=int, default=16)
    parser.add_argument("--role", choices=["syncer", "replay"], help=argparse.SUPPRESS)
    parser.add_argument("--run-dir", type=Path, help="Keep the run in this new directory.")
    options = parser.parse_args()
    if options.role == "syncer":
        return serve(options.run_dir, options.learners, options.merges[0])
    if options.role == "replay":
        return replay(options.run_dir, options.learners)

    from hf_diloco.storage.run_directory import RunDirectory
    from hf_diloco.storage.tape_parts import whole_bytes

    peaks = []
    with tempfile.TemporaryDirectory() as temporary:
        run = RunDirectory(options.run_dir or Path(temporary, "run"))
        for length in options.merges:
            own = (__file__, "--run-dir", run.path, "--learners", options.learners, "--merges", length, length)
            peak = {"syncer": peak_megabytes(*own, "--role", "syncer")}
            peak["report"] = peak_megabytes("-m", "hf_diloco.cli.main", "report", run.path)
            peak["replay"] = peak_megabytes(*own, "--role", "replay")
            peaks.append(peak)
            stored = sum(path.stat().st_size for path in (run.tape, *run.path.glob("tape/*")))
            fraction = stored / whole_bytes(run.tape)
            memory = ", ".join(f"{name} {megabytes:.1f} MB" for name, megabytes in peak.items())
            tape = f"tape {stored / 1e6:.2f} MB, {fraction:.3f} of its uncompressed size"
            print(f"{run.load_status().merges} merges: {memory}; {tape}", flush=True)
    growth = {name: peaks[1][name] / peaks[0][name] for name in peaks[0]}
    print("memory ratio: " + ", ".join(f"{name} {ratio:.3f}" for name, ratio in growth.items()))
    if max(growth.values()) > MEMORY_GROWTH_TARGET or fraction > TAPE_TARGET:
        sys.exit(f"Missed a target: memory ratios of {MEMORY_GROWTH_TARGET}, or a tape of {TAPE_TARGET} of its size.")
    return None


if __name__ == "__main__":
    main()
