"""A synthetic run that writes the same files as a real syncer."""

import threading
from pathlib import Path
from typing import Any

import torch

from hf_diloco import SyncerConfig
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.messages import Version
from hf_diloco.storage.global_model.initialization import InitialModel
from hf_diloco.storage.global_model.state import GlobalState
from hf_diloco.storage.journal import Journal
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.storage.saved_run import Facts, latest_run
from hf_diloco.storage.saver import Saver
from hf_diloco.storage.tape import Tape
from hf_diloco.syncer.history.rebuilding import rebuild_evaluated

NUM_FRAGMENTS, FRAGMENT_PARAMETERS = 3, 128


class MadeUpRun:
    """A synthetic run with one learner that sends one update per step, cycling through the fragments."""

    def __init__(self, path: Path, *, frozen_values: int = 1, **settings: Any) -> None:
        hello = ms.Hello(
            incarnation="a", host="h", shapes=(("w", (NUM_FRAGMENTS * 8, 16)),), constants_digest="x",
            total_steps=100, num_shards=None, library_version="1", global_step=0, held=(),
        )  # fmt: skip
        self.directory, self.stopping = RunDirectory(path), threading.Event()
        self.run_spec = RunSpec.from_first(SyncerConfig(num_fragments=NUM_FRAGMENTS, **settings), 0, hello)
        self.state, self.initial_model = GlobalState(self.run_spec.layout, self.run_spec.config), InitialModel()
        self.initial_model.restore({"frozen": torch.zeros(frozen_values)}, {}, ())
        self.tape = Tape(self.directory.tape, self.stopping)
        self.journal = Journal(self.directory.journal)
        self.saver = Saver(
            self.directory, self.run_spec, self.state, self.initial_model, self.journal, rebuild_evaluated
        )
        self.step = 0
        self.published: dict[tuple[int, Version], torch.Tensor] = {}

    def facts(self, step: int | None = None) -> Facts:
        return Facts(
            incarnation=1, outer_step=self.step if step is None else step, started=True, known_learners=[0],
            accounts=[], num_merges=0, num_participants=0, tape_bytes=self.tape.size_bytes,
        )  # fmt: skip

    def save(self, step: int | None = None) -> None:
        self.saver.begin(self.facts(step))
        self.saver.result(wait=True)

    def on_disk(self) -> list[str]:
        return sorted(path.name for path in self.directory.checkpoints.iterdir())

    def merge(self, num_merges: int) -> None:
        for _ in range(num_merges):
            self.step += 1
            index, version = self.step % NUM_FRAGMENTS, Version(1, self.step)
            update_id = f"a/{self.step}"
            self.state.merge(index, torch.randn(FRAGMENT_PARAMETERS), version, {0: update_id})
            difference = self.state.differences[index].newest()
            self.tape.write(
                "round", round=version, fragment_index=index, version=version, digest=self.state.digests[index],
                participants=[{"learner_id": 0, "update_id": update_id, "steps": 1, "tokens": 1}],
                bytes_published=difference.numel(), journal=self.journal.append(difference),
            )  # fmt: skip
            self.published[index, version] = self.state.published[index].clone()

    def successor(self, directory: RunDirectory | None = None) -> tuple[GlobalState, int, int]:
        """Return the state that a restarted syncer recovers, with the numbers of replayed and lost merges."""
        directory = directory or self.directory
        saved = latest_run(directory)
        assert saved is not None
        state = GlobalState(self.run_spec.layout, self.run_spec.config)
        merged, lost = saved.restore(state, saved.history(directory.tape), directory.journal)
        for index, version in enumerate(state.versions):
            if version.outer_step:
                assert torch.equal(state.published[index], self.published[index, version])
                assert state.merged[index] == {0: f"a/{version.outer_step}"}
        return state, len(merged), len(lost)
