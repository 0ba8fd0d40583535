"""Coordinates the checkpoints of all syncer shards, and collects their fragments when a run stops."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable
from pathlib import Path

from torch import Tensor

from hf_diloco.data.leases.coverage import Coverage
from hf_diloco.errors import DiLoCoError
from hf_diloco.storage import events
from hf_diloco.storage.checkpoint import checkpoints_by_step, load_tensors
from hf_diloco.storage.fragment_files import RemoteFragment, fragment_path
from hf_diloco.storage.global_model.published import PublishedTensors
from hf_diloco.storage.global_model.state import GlobalState
from hf_diloco.storage.mirror.background import Mirror
from hf_diloco.storage.saved_run import Facts
from hf_diloco.storage.saver import Saver
from hf_diloco.storage.tape import Tape
from hf_diloco.syncer.history.best_models import BestModels
from hf_diloco.syncer.history.spike_watch import SpikeWatch
from hf_diloco.syncer.shards.remote import RemoteShards

_POLL_SECONDS = 0.05  # for the thread that writes a checkpoint
_COLLECT_RETRY_SECONDS = 10.0


class Checkpointer:
    """Coordinates checkpointing across all syncer shards. Must only be used from the event loop thread."""

    def __init__(
        self,
        saver: Saver,
        shards: RemoteShards,
        state: GlobalState,
        tape: Tape,
        facts: Callable[[], Facts],
        mirror: Mirror | None = None,
        *,
        spikes: SpikeWatch,
        best_models: BestModels,
    ) -> None:
        self._spikes = spikes
        self._best_models = best_models
        self._saver = saver
        self._shards = shards
        self._state = state
        self._tape = tape
        self._facts = facts
        self._coverage: tuple[Coverage, ...] = ()  # of the checkpoint in progress
        self._mirror = mirror
        self._is_for_mirror = False  # the checkpoint in progress

    @property
    def _is_busy(self) -> bool:
        return self._saver.is_writing or self._shards.is_saving

    def wake_at(self, now: float, *, may_begin: bool) -> float:
        """Return the time at which :meth:`poll` or :meth:`begin_if_due` should next be called."""
        if self._is_busy:
            return now + _POLL_SECONDS
        return self._saver.due_at if may_begin else math.inf

    def begin(self, *, is_for_mirror: bool = False, is_evaluated: bool = False) -> None:
        """Start a background checkpoint. One for the mirror or of an evaluated model gets all shards' fragments."""
        facts = self._flushed_facts()
        self._coverage = facts.coverage
        self._is_for_mirror = is_for_mirror
        is_hourly = self._saver.is_hourly_due and (self._shards.all_serving or self._shards.checkpoint is None)
        remote = self._shards.save(
            self._state,
            facts,
            collect=is_for_mirror or is_evaluated,
            is_hourly=is_hourly,
            spike_steps=self._saver.spike_steps,
        )
        self._saver.begin(facts, remote.result, is_hourly=is_hourly, is_evaluated=is_evaluated)

    def begin_if_due(self, now: float) -> None:
        """Start a background checkpoint if one is due, or an evaluation has begun, and none is in progress."""
        self._saver.evaluated = self._best_models.wanted
        if self._is_busy:
            return
        self._poll_spikes(now)
        is_for_mirror = self._mirror is not None and self._shards.all_serving and self._mirror.reserve(now)
        is_evaluated = self._is_due_for_evaluation(now)
        if is_for_mirror or is_evaluated or self._saver.is_due(now, shards_have_room=self._shards.all_have_room):
            self.begin(is_for_mirror=is_for_mirror, is_evaluated=is_evaluated)

    def _is_due_for_evaluation(self, now: float) -> bool:
        if not self._saver.evaluated or now < self._saver.next_evaluated_at or not self._shards.all_serving:
            return False
        steps = [version.outer_step for version in self._state.versions]
        return self._best_models.takes_checkpoint(sum(steps) / len(steps))

    def make_room(self) -> None:
        """Give up the checkpoints from before spikes if the disk is full. Best models stay, and merges pause."""
        self._spikes.make_room(self._best_models.wanted)

    def _poll_spikes(self, now: float) -> None:
        self._spikes.poll(now, self._best_models.wanted)
        # The mirror's newest copy may already be damaged, so it needs the chosen checkpoint soon.
        if self._mirror is not None and set(self._spikes.kept_steps) - set(self._saver.spike_steps):
            self._mirror.request_upload()
        self._saver.spike_steps = self._spikes.kept_steps

    def record_merge(self, merge: events.Round) -> None:
        """Bring the next checkpoint forward if a merge is in no journal."""
        if merge.journal is None:
            self._saver.record_unjournaled_merge()

    def poll(self) -> bool:
        """Return whether a background checkpoint has completed. Raise ``DiLoCoError`` if it has failed."""
        if (path := self._saver.result()) is not None:
            self._record(path, self._coverage, durable=False)
            if self._is_for_mirror and self._mirror is not None:
                self._mirror.upload(path)
        return path is not None

    def collect(self, wait: Callable[[Callable[[], bool]], None]) -> dict[int, RemoteFragment] | None:
        """Wait for the background checkpoint to finish, then download the fragments of the other shards.

        Must not be called during a merge. ``wait`` is a callback that processes shard messages until a given condition
        is true. Returns ``None`` if the syncer is stopped before all fragments could be downloaded.
        """
        shards = self._shards
        stopping = self._tape.stopping
        retry_at = 0.0
        wait(lambda: not shards.is_saving)
        with contextlib.suppress(DiLoCoError):  # the next checkpoint supersedes it
            shards.checkpoint = self._saver.result(wait=True) or shards.checkpoint
        self._poll_spikes(time.monotonic())

        def may_try() -> bool:
            return stopping.is_set() or (shards.all_serving and time.monotonic() >= retry_at)

        while True:
            wait(may_try)
            if shards.all_serving:
                collected = shards.save(self._state, self._facts(), collect=True, spike_steps=self._saver.spike_steps)
                wait(collected.done)
                if all(fragment.path for fragment in collected.result().values()):
                    return collected.result()
            if stopping.is_set():
                self._tape.warn(
                    "No model was exported, because not every syncer shard could deliver its fragments. All merges "
                    "are on disk: resume the run with the same --syncer-shards."
                )
                return None
            retry_at = time.monotonic() + _COLLECT_RETRY_SECONDS

    def latest_step(self) -> int:
        """Return the step of the latest checkpoint, or 0 if there is none."""
        path = self._shards.checkpoint
        return 0 if path is None else max(checkpoints_by_step(path.parent), default=0)

    def write_complete(self, remote: dict[int, RemoteFragment]) -> None:
        """Write a full-model checkpoint synchronously, using the remote fragments from :meth:`collect`."""
        facts = self._flushed_facts()
        self._saver.evaluated = self._best_models.wanted
        self._record(self._saver.write_now(facts, self._tape, lambda: remote), facts.coverage, durable=True)
        self.make_room()  # The export of the model needs room too.
        self._poll_spikes(time.monotonic())

    def published(self) -> PublishedTensors:
        """Return the global parameters by name. If the syncer is sharded, call :meth:`write_complete` first."""

        def read(index: int) -> Tensor:
            if index not in self._state.remote:
                return self._state.published[index]
            assert self._shards.checkpoint is not None
            return load_tensors(fragment_path(self._shards.checkpoint, index))["published"]

        return PublishedTensors(self._state.layout, read)

    def _flushed_facts(self) -> Facts:
        """Return the metadata of a new checkpoint. A resume cannot replace the events that precede its tape offset."""
        self._tape.flush()
        return self._facts()

    def _record(self, path: Path, coverage: tuple[Coverage, ...], *, durable: bool) -> None:
        self._shards.checkpoint = path
        self._best_models.refresh()
        self._tape.record(events.Checkpoint(path=f"{path.parent.name}/{path.name}", coverage=coverage), durable=durable)
