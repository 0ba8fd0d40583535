"""Coordinates the checkpoints of all syncer shards, and waits for room on the disk when the run needs one."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import TypeVar

from torch import Tensor

from hf_diloco.data.leases.coverage import Coverage
from hf_diloco.errors import DiLoCoError
from hf_diloco.storage import events
from hf_diloco.storage.catalog.catalog import Catalog
from hf_diloco.storage.checkpoint import checkpoints_by_step, load_tensors
from hf_diloco.storage.evaluated import keep_evaluated, stored_in
from hf_diloco.storage.files import NotWrittenError
from hf_diloco.storage.fragment_files import RemoteFragment, fragment_path
from hf_diloco.storage.global_model.published import PublishedTensors
from hf_diloco.storage.global_model.state import GlobalState
from hf_diloco.storage.mirror.background import Mirror
from hf_diloco.storage.rollback import has_all_fragments
from hf_diloco.storage.saved_run import Facts
from hf_diloco.storage.saver import Saver
from hf_diloco.storage.tape import Tape
from hf_diloco.syncer.history.spike_watch import SpikeWatch
from hf_diloco.syncer.shards.remote import RemoteShards

_POLL_SECONDS = 0.05  # for the thread that writes a checkpoint
_COLLECT_RETRY_SECONDS = 10.0
_DISK_RETRY_SECONDS = 1.0

_Result = TypeVar("_Result")
Wait = Callable[[Callable[[], bool]], None]  # keeps the status current until a condition holds


class Checkpointer:
    """Coordinates checkpointing across all syncer shards. Must only be used from the event loop thread.

    ``wait`` processes shard messages until a condition is true, and starts no merge meanwhile.
    """

    def __init__(
        self,
        saver: Saver,
        shards: RemoteShards,
        state: GlobalState,
        tape: Tape,
        facts: Callable[[], Facts],
        mirror: Mirror,
        *,
        spikes: SpikeWatch,
        catalog: Catalog,
        wait: Wait,
    ) -> None:
        self.disk_notes: list[str] = []  # These tell the status why the run waits for its disk.
        self._spikes = spikes
        self._catalog = catalog
        self._wait = wait
        self._directory = saver.directory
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

    def begin(self, *, is_for_mirror: bool = False) -> None:
        """Start a background checkpoint. One for the mirror or for an evaluation gets all shards' fragments."""
        facts = self._flushed_facts()
        self._coverage = facts.coverage
        self._is_for_mirror = is_for_mirror
        is_hourly = self._saver.is_hourly_due and (self._shards.all_serving or self._shards.checkpoint is None)
        remote = self._shards.save(
            self._state,
            facts,
            collect=is_for_mirror or bool(facts.written_for),
            is_hourly=is_hourly,
            spike_steps=self._saver.spike_steps,
        )
        self._saver.begin(facts, remote.result, is_hourly=is_hourly)

    def begin_if_due(self, now: float) -> None:
        """Start a background checkpoint if the schedule or the catalog asks for one, and none is in progress."""
        self._saver.evaluated = self._catalog.wanted
        if self._is_busy:
            return
        self._poll_spikes(now)
        if not self._shards.all_serving:
            self._catalog.postpone()
        is_for_mirror = self._shards.all_serving and self._mirror.reserve(now)
        is_evaluated = self._is_wanted and now >= self._saver.next_evaluated_at
        if is_for_mirror or is_evaluated or self._saver.is_due(now, shards_have_room=self._shards.all_have_room):
            self.begin(is_for_mirror=is_for_mirror)

    @property
    def _is_wanted(self) -> bool:
        return self._shards.all_serving and bool(self._catalog.due)

    def _poll_spikes(self, now: float) -> None:
        self._spikes.poll(now)
        # The mirror's newest copy may already be damaged, so it needs the chosen checkpoint soon.
        if set(self._spikes.kept_steps) - set(self._saver.spike_steps):
            self._mirror.request_upload()
        self._saver.spike_steps = self._spikes.kept_steps

    def record_merge(self, merge: events.Round) -> None:
        """Bring the next checkpoint forward if a merge is in no journal."""
        if merge.journal is None:
            self._saver.has_unjournaled_merge = True

    def poll(self) -> bool:
        """Return whether a background checkpoint has completed.

        If it has failed, pause the run while the catalog needs one, and otherwise raise ``DiLoCoError``.
        """
        try:
            return self._take_result()
        except NotWrittenError:
            if not self._is_wanted:
                raise
        self.retry_until_written(self._write_wanted, self._wait, "To keep an evaluated model, merges are paused")
        return True

    def _write_wanted(self) -> None:
        self._wait(lambda: not self._shards.is_saving)
        if self._is_wanted:  # A missing shard must not hold up the others.
            self.begin()
            self._wait(self._take_result)

    def retry_until_written(self, write: Callable[[], _Result], wait: Wait, consequence: str) -> _Result:
        """Repeat a write until it succeeds. Raise its ``NotWrittenError`` only if the syncer is stopped."""
        try:
            while True:
                began_at = time.monotonic()
                try:
                    return write()
                except NotWrittenError as error:
                    self._tape.make_room()
                    if self._tape.stopping.is_set():
                        raise
                    note = f"{consequence} until there is room on the disk, or the syncer is stopped. {error}"
                if not self.disk_notes:
                    self._tape.warn(note)
                self.disk_notes = [note]
                self._pause(wait, max(_DISK_RETRY_SECONDS, time.monotonic() - began_at))
        finally:
            self.disk_notes = []

    def _pause(self, wait: Wait, seconds: float) -> None:
        until = time.monotonic() + seconds
        wait(lambda: self._tape.stopping.is_set() or time.monotonic() >= until)

    def _take_result(self) -> bool:
        try:
            path = self._saver.result()
        except DiLoCoError:
            self._catalog.end_checkpoint(stored_in(self._directory))
            raise
        if path is None:
            return False
        self._record(path, self._coverage, durable=False)
        if self._saver.is_evaluated and self._is_wanted and not has_all_fragments(path):
            raise NotWrittenError(f"A syncer shard could not write or deliver its part of {path}.")
        if self._is_for_mirror:
            self._mirror.upload(path)
        return True

    def collect(self) -> dict[int, RemoteFragment] | None:
        """Wait for the background checkpoint to finish, then download the fragments of the other shards.

        Must not be called during a merge. Returns ``None`` if the syncer is stopped before it has all fragments.
        """
        wait, shards = self._wait, self._shards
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
        self._catalog.end_checkpoint(stored_in(self._directory))
        facts = self._flushed_facts(is_last=True)
        path = self.retry_until_written(
            lambda: self._saver.write_now(facts, lambda: remote), self._wait, "The run cannot end"
        )
        self._record(path, facts.coverage, durable=True)
        self._catalog.close()
        self.delete_released()  # The export of the model needs room too.
        self._spikes.make_room()
        self._poll_spikes(time.monotonic())

    def delete_released(self) -> None:
        """Delete the models that the catalog has released. Call this only if no checkpoint follows to do so."""
        with contextlib.suppress(OSError):  # A model that cannot be linked stays where it is.
            keep_evaluated(self._directory, self._catalog.wanted)
        self._catalog.end_checkpoint(stored_in(self._directory))

    def published(self) -> PublishedTensors:
        """Return the global parameters by name. If the syncer is sharded, call :meth:`write_complete` first."""

        def read(index: int) -> Tensor:
            if index not in self._state.remote:
                return self._state.published[index]
            assert self._shards.checkpoint is not None
            return load_tensors(fragment_path(self._shards.checkpoint, index))["published"]

        return PublishedTensors(self._state.layout, read)

    def _flushed_facts(self, *, is_last: bool = False) -> Facts:
        """Return the metadata of a new checkpoint. A resume cannot replace the events that precede its tape offset."""
        self._tape.flush()
        written_for = self._catalog.begin_checkpoint(is_last=is_last)
        self._saver.evaluated = self._catalog.wanted
        return replace(self._facts(), scores=self._catalog.scores, written_for=written_for)

    def _record(self, path: Path, coverage: tuple[Coverage, ...], *, durable: bool) -> None:
        self._shards.checkpoint = path
        self._catalog.end_checkpoint(stored_in(self._directory))
        self._tape.record(events.Checkpoint(path=f"{path.parent.name}/{path.name}", coverage=coverage), durable=durable)
